"""Waiting for a lock or the like: errors end it, and it says whom it waits for, and that there is an outage."""

from typing import Any

import pytest

from raftkv.client.recipes.base.waiting import OutageLog
from raftkv.client.results import KeyValue
from raftkv.client.sansio.debug_log import warn
from raftkv.errors import NoQuorum, NotAcquired, PermissionDenied, RaftKVError, Unreachable
from raftkv.locks.lock import Holder
from raftkv_cli.call import Call
from raftkv_cli.client_log import warnings_on_stderr
from raftkv_cli.connection import console
from raftkv_cli.connection.probe import ProbeReply
from raftkv_cli.connection.settings import Settings
from raftkv_cli.holds import waiting


class Client:
    """Answers a read, or fails as `error` says."""

    def __init__(self, error: RaftKVError | None = None) -> None:
        self.error = error

    def get(self, key: bytes) -> KeyValue | None:
        if self.error is not None:
            raise self.error
        return None


class Acquire:
    """Raises these errors one after the other, then succeeds."""

    def __init__(self, *errors: RaftKVError) -> None:
        self.errors = list(errors)

    def __call__(self, timeout: float | None) -> str:
        if self.errors:
            raise self.errors.pop(0)
        return "acquired"


def acquire(acquire: Acquire, client: Client | None = None, **options: Any) -> str:
    call = Call({}, options, "value", Settings(), verb="lock")
    call.client = client or Client()
    with call.opened:
        return waiting.wait_to_acquire(call, b"m", acquire, lambda: "held by n7")


def test_a_wait_reports_outages_only_once(capfd):
    def through_two_outages(timeout: float | None) -> str:
        for error in (NoQuorum("no quorum"), Unreachable("no member")):
            OutageLog("still waiting for lock 'm'").on_failure(error)
        return "acquired"

    assert acquire(through_two_outages) == "acquired"
    assert capfd.readouterr().err == "raftkv lock: no_quorum: no quorum; still waiting\n"


def test_repeated_reports_and_other_warnings_have_the_form_of_the_command_line(capfd):
    with warnings_on_stderr("job"):
        for what in ("complete job 'a'", "give job 'a' back"):
            OutageLog(f"still trying to {what}").on_failure(NoQuorum("no quorum"))
        warn("lease %x is lost. Use lease_process=True. Use a longer ttl", 31)
    assert capfd.readouterr().err.splitlines() == [
        "raftkv job: no_quorum: no quorum; still trying to complete job 'a'",
        "raftkv job: lease 1f is lost. Use a longer ttl",
    ]


@pytest.mark.parametrize("error", [NotAcquired("it was not free"), PermissionDenied()])
def test_a_refusal_ends_it(error):
    with pytest.raises(type(error)):
        acquire(Acquire(error))


def test_an_outage_from_the_beginning_ends_it():
    with pytest.raises(Unreachable):
        acquire(Acquire(), Client(Unreachable("no member")))


def test_the_recipe_gets_the_time_to_wait_and_its_outage_is_not_repeated():
    assert acquire(str, **{"--wait": 7.0}) == "7.0"
    with pytest.raises(NoQuorum):
        acquire(Acquire(NoQuorum("no quorum")), **{"--wait": 7.0})


@pytest.mark.parametrize(
    ("options", "text"),
    [({"--verbose": True}, "held by n7\n"), ({"--timeout": 60.0}, "held by n7; --timeout limits only one")],
)
def test_a_long_wait_reports_whom_it_waits_for(monkeypatch, capfd, options, text):
    monkeypatch.setattr(waiting, "SILENT_SECONDS", 0.0)
    err = ""

    def acquire_when_told(timeout: float | None) -> str:
        nonlocal err
        while text not in err:
            err += capfd.readouterr().err
        return "acquired"

    assert acquire(acquire_when_told, **options) == "acquired"
    assert capfd.readouterr().err == "raftkv lock: acquired after 0 s\n"


QUEUE = [Holder(b"m/1", 7, 1, b"a", True), Holder(b"m/2", 9, 2, b"b", False)]
ANSWER = '{"holders": [{"token": %d, "since": 100.5}], "queue": [{"since": null}]}'


@pytest.mark.parametrize(
    ("reply", "times"),
    [
        (ProbeReply(200, ANSWER % 7, 0.1), [100.5, None]),
        (ProbeReply(200, ANSWER % 8, 0.1), [None, None]),  # another holder by now
        (ProbeReply(200, "<html>", 0.1), [None, None]),
        (ProbeReply(404, "", 0.1), [None, None]),
        (ProbeReply(0, "connection refused", 0.1), [None, None]),
    ],
)
def test_the_times_of_a_queue(reply, times, monkeypatch):
    monkeypatch.setattr(console, "probe", lambda *_: reply)
    assert console.queue_times(Settings(), b"m", QUEUE) == times
