"""Lighthouses of one torchft job on several hosts, with gRPC clients in the place of torchft's managers."""

import json
import signal
import subprocess
import sys
import threading
from types import SimpleNamespace

import grpc
import pytest

import raftkv
from raftkv.common.varints import varint
from raftkv.errors import InvalidRequest
from raftkv.rendezvous.torchft_quorum import LEAD, QUORUM, REPLICA, job_prefix, read_fields, sized
from raftkv.torch import Lighthouse
from raftkv_jepsen.machines.process import RAFTKV, raftkv_environment
from tests.support.in_process import raftkv_
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

TIMEOUT_S = 30
SERVICE = "/torchft.LighthouseService"


def member(name, step, commit_failures=0):
    """A QuorumMember with a field that no version of torchft has."""
    numbers = varint(4 << 3) + varint(step) + varint(8 << 3) + varint(commit_failures)
    return b"\x0a" + sized(name.encode()) + b"\x12" + sized(b"http://host:1") + numbers + b"\xfa\x01" + sized(b"new")


def numbers_and_members(response):
    """The number of a quorum, and the bytes behind it."""
    quorum = read_fields(response)[1]
    return read_fields(quorum)[1], quorum


class Replica:
    """Sends heartbeats, and waits for quorums."""

    def __init__(self, name, lighthouse):
        self.name = name
        self.step = 0
        self.is_frozen = False
        self._stopped = threading.Event()
        self._channel = grpc.insecure_channel(lighthouse.address().removeprefix("http://"))
        self._thread = threading.Thread(target=self._beat)
        self._thread.start()

    def _beat(self):
        beat = self._channel.unary_unary(f"{SERVICE}/Heartbeat")
        while not self._stopped.wait(0.1):
            if not self.is_frozen:
                beat.future(b"\x0a" + sized(self.name.encode()))

    def join(self, timeout_s=TIMEOUT_S):
        self.step += 1
        call = self._channel.unary_unary(f"{SERVICE}/Quorum")
        return call.future(b"\x0a" + sized(member(self.name, self.step)), timeout=timeout_s)

    def stop(self):
        self._stopped.set()
        self._thread.join()
        self._channel.close()


@pytest.fixture
def host(healthy, request):
    """Starts a lighthouse with a replica, and waits for its heartbeats: a quorum does not wait for unknown replicas."""
    started = []
    replicas = job_prefix(request.node.name) + REPLICA

    def start(name, **options):
        lighthouse = Lighthouse(
            healthy.endpoints, request.node.name, **{"min_replicas": 2, "heartbeat_timeout_ms": 20_000, **options}
        )
        started.append(lighthouse.shutdown)
        replica = Replica(name, lighthouse)
        started.append(replica.stop)
        with raftkv.Client(healthy.endpoints) as kv:
            wait_until(lambda: kv.get_kv(replicas + name.encode()), f"heartbeats of {name}")
        return lighthouse, replica

    yield start
    for stop in reversed(started):
        stop()


@pytest.fixture
def shown(healthy, request):
    """What `raftkv rendezvous show` prints of the job."""
    return lambda: json.loads(raftkv_(healthy, "rendezvous", "show", request.node.name, "-o", "json")[1])[0]


def together(*replicas):
    """A quorum of all of them."""
    calls = [replica.join() for replica in replicas]
    (answer,) = {call.result() for call in calls}
    number, quorum = numbers_and_members(answer)
    assert [member(one.name, one.step) in quorum for one in replicas] == [True] * len(replicas), "byte for byte"
    return number


def test_a_job_goes_on_without_a_host_and_without_a_replica(host, shown):
    hosts = [host(name, heartbeat_timeout_ms=2000) for name in "abc"]
    replicas = [replica for _, replica in hosts]
    number = together(*replicas)
    assert together(*replicas) == number, "the same replicas keep their process group"

    waiting = [replica.join() for replica in replicas[1:]]
    wait_until(lambda: "awaited: a" in shown()["cause"], "the replica that the others wait for", seen=shown)
    assert [one["state"] for one in shown()["participants"]] == ["present", "waiting", "waiting"]
    hosts[0][0].shutdown()
    (answer,) = {call.result() for call in waiting}
    assert numbers_and_members(answer)[0] == number + 1

    call = replicas[1].join()
    replicas[2].is_frozen = True  # its connection stays open
    wait_until(lambda: [one["state"] for one in shown()["participants"]] == ["waiting", "missing"], "the frozen one")
    replicas[2].is_frozen = False
    late = replicas[2].join()
    assert call.result() == late.result()


def test_a_call_that_was_given_up_does_not_count(host, shown):
    def wait_for(*states):
        wait_until(lambda: [one["state"] for one in shown()["participants"]] == [*states], f"states {states}")

    (_, first), (_, second) = host("a"), host("b")
    given_up = first.join()
    wait_for("waiting", "present")
    given_up.cancel()
    wait_for("present", "present")
    call = second.join()
    wait_for("present", "waiting")
    answer = first.join().result()
    assert answer == call.result()
    assert member("a", 2) in answer


def test_a_lighthouse_that_leads_no_more_cannot_form_a_quorum(host, healthy, request):
    """It finds that out only when its write is refused: nobody has told it that its key in the election is gone."""
    prefix = job_prefix(request.node.name)
    replicas = [host(name)[1] for name in "ab"]
    number = together(*replicas)
    with raftkv.Client(healthy.endpoints) as kv:
        before = kv.get_kv(prefix + QUORUM).version
        for _ in range(5):
            kv.delete(kv.election(prefix + LEAD).leader().key)
            assert together(*replicas) == number
        assert kv.get_kv(prefix + QUORUM).version == before + 5, "one quorum for each step"


def test_a_quorum_does_not_wait_for_a_killed_lighthouse_that_was_replaced(host, healthy, request):
    options = {"min_replicas": 2, "heartbeat_timeout_ms": 2 * TIMEOUT_S * 1000}
    words = [text for name, value in options.items() for text in (f"--{name.replace('_', '-')}", str(value))]
    command = [*RAFTKV, "torch-lighthouse", "--endpoints", healthy.endpoints, "--job", request.node.name, *words]
    with subprocess.Popen(command, env=raftkv_environment(), stdout=subprocess.PIPE) as process:
        address = process.stdout.readline().decode().partition("=")[2].strip()
        lost = Replica("a", SimpleNamespace(address=lambda: address))
        try:
            _, second = host("b", **options)
            together(lost, second)
        finally:
            process.kill()
            lost.stop()
    call = second.join()
    _, third = host("c", **options)
    assert third.join().result() == call.result()


def test_the_error_of_a_timeout_names_who_is_missing(host):
    (_, first), _ = host("a"), host("b")
    # On a busy machine the client's own timer may be faster.
    wait_until(lambda: "came: a; missing: b" in first.join(timeout_s=1).exception().details(), "the names")


def test_hosts_with_other_options_are_refused(host):
    first, _ = host("a")
    with pytest.raises(InvalidRequest, match="min_replicas 3 here, 2 there"):
        host("b", min_replicas=3)
    first.shutdown()
    host("b", min_replicas=3)


def test_malformed_calls_are_refused(host):
    lighthouse, _ = host("a")
    with grpc.insecure_channel(lighthouse.address().removeprefix("http://")) as channel:
        for method, request, code in (
            ("Quorum", b"", grpc.StatusCode.INVALID_ARGUMENT),
            ("Quorum", b"\x0a\x05x", grpc.StatusCode.INVALID_ARGUMENT),
            ("Heartbeat", b"\x0a" + sized(b"x" * 2000), grpc.StatusCode.INVALID_ARGUMENT),
            ("Heartbeat", b"\x0a" + sized(b"x" * 100_000), grpc.StatusCode.RESOURCE_EXHAUSTED),
            ("Other", b"", grpc.StatusCode.UNIMPLEMENTED),
        ):
            with pytest.raises(grpc.RpcError) as refused:
                channel.unary_unary(f"{SERVICE}/{method}")(request, timeout=TIMEOUT_S)
            assert refused.value.code() == code, (method, request)
    assert not lighthouse.lost.is_set()


def test_closing_a_job_ends_its_commands(healthy, request):
    job = request.node.name
    words = (*RAFTKV, "torch-lighthouse", "--endpoints", healthy.endpoints, "--job", job, "--min-replicas", "1")
    program = "import os, time; print(os.environ['TORCHFT_LIGHTHOUSE'], flush=True); time.sleep(60)"
    command = [*words, "--", sys.executable, "-c", program]

    def start():
        process = subprocess.Popen(command, env=raftkv_environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        assert process.stdout.readline().startswith(b"http://127.0.0.1:")
        return process

    process = start()
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 128 + signal.SIGTERM, "the command got the signal"
    process = start()
    assert raftkv_(healthy, "rendezvous", "close", job, "--reason", "the data is wrong")[0] == 0
    _, errors = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 1
    assert b"the data is wrong" in errors
