"""A call that times out inside its client raises Unreachable only if the cluster is really away."""

import asyncio

import pytest

import raftkv
from raftkv.client.options import CONNECTIONS_MAX
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.common.limits import KIB
from raftkv.errors import DeadlineExceeded, RaftKVError, Unreachable
from raftkv.wire import causes
from tests.sim.networks.runtime import Thread
from tests.sim.overload.mixtures import PATIENT_S, Plan, Run

pytestmark = pytest.mark.plain_build

TIMEOUT_S = 5
VALUE = bytes(500 * KIB)
UPLOADS = 40
"""The link carries about two of them in a second, so they fill the send buffer for longer than their timeout."""
WAYS = pytest.mark.parametrize("is_forwarded", [False, True], ids=["direct", "through a tunnel"])


class BehindUploads(Run):
    """One client starts all uploads at once, and a write and a read after `calls_at_s`.

    `fault(topology)` begins a moment after those two calls.
    """

    def __init__(self, calls_at_s, fault=None, *, is_forwarded=False, upload_timeout_s=TIMEOUT_S):
        super().__init__(0, None, Plan((), bytes_per_s=1e6, is_forwarded=is_forwarded), TIMEOUT_S)
        self._calls_at_s = calls_at_s
        self._fault = fault
        self._upload_timeout_s = upload_timeout_s
        self.results = []
        self.is_written = None

    async def _program(self):
        async with raftkv.AsyncClient(self._topology.endpoints, timeout=TIMEOUT_S) as kv:
            await kv.put("first", "", timeout=PATIENT_S)
            uploads = [kv.put("upload", VALUE, timeout=self._upload_timeout_s) for _ in range(UPLOADS)]
            uploading = asyncio.gather(*uploads, return_exceptions=True)
            await asyncio.sleep(self._calls_at_s)
            if self._fault is not None:
                self._loop.call_later(0.0001, self._fault, self._topology)
            self.results = await asyncio.gather(kv.put("late", "v"), kv.get("first"), return_exceptions=True)
            await uploading
            if self._fault is None:
                self.is_written = await kv.get("late", timeout=PATIENT_S) is not None


def kill_all(topology):
    for machine in topology.machines:
        machine.restart_later = lambda: None
        machine.kill()


def cut_off_all(topology):
    topology.unreachable.update(topology.machines)


@WAYS
def test_calls_behind_a_full_send_buffer_say_that_they_were_not_sent(is_forwarded):
    run = BehindUploads(1, is_forwarded=is_forwarded, upload_timeout_s=PATIENT_S).run()
    for error in run.results:
        assert type(error) is DeadlineExceeded
        assert causes.cause_of(error) == causes.NOT_SENT
        assert is_temporary(error)
        assert not error.may_have_happened
    assert not run.is_written


@WAYS
@pytest.mark.parametrize("fault", [kill_all, cut_off_all])
@pytest.mark.parametrize("calls_at_s", [1, TIMEOUT_S + 0.5], ids=["during the uploads", "after their timeout"])
def test_the_same_calls_raise_unreachable_if_the_cluster_goes_away(calls_at_s, fault, is_forwarded):
    run = BehindUploads(calls_at_s, fault, is_forwarded=is_forwarded).run()
    assert [type(error) for error in run.results] == [Unreachable, Unreachable]


@WAYS
def test_calls_do_not_wait_behind_uploads_that_have_timed_out(is_forwarded):
    run = BehindUploads(TIMEOUT_S + 0.5, is_forwarded=is_forwarded).run()
    assert not any(isinstance(result, RaftKVError) for result in run.results)
    assert run.is_written


class ThreadsOfOneClient(Run):
    """Slow writes occupy all connections until they time out. The next calls get their places too late to connect."""

    def __init__(self):
        super().__init__(0, None, Plan((), round_trip_s=0.05), TIMEOUT_S)

    async def _program(self):
        # Without a session, a write keeps its connection until its deadline.
        kv = raftkv.Client(self._topology.endpoints, timeout=TIMEOUT_S, session=False)
        await self._in_thread(lambda: kv.put("first", "", timeout=PATIENT_S))
        for machine in self._topology.machines:
            machine.extra_sync_us = 900_000
        writes = [self._in_thread(lambda: kv.put("slow", "", timeout=0.6)) for _ in range(CONNECTIONS_MAX)]
        await asyncio.sleep(0.02)
        writes.append(self._in_thread(lambda: kv.put("late", "", timeout=0.6)))
        self.errors = await asyncio.gather(*writes, return_exceptions=True)
        await self._in_thread(kv.close)

    def _in_thread(self, function):
        thread = Thread(self._loop, function)
        thread.start()
        return thread.result


def test_a_thread_that_gets_its_place_too_late_to_connect_says_that_it_has_not_sent():
    error = ThreadsOfOneClient().run().errors[-1]
    assert type(error) is DeadlineExceeded
    assert causes.cause_of(error) == causes.NOT_SENT
    assert not error.may_have_happened
