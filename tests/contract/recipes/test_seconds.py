"""Every duration takes seconds or a timedelta, and refuses anything else at the call, by its name."""

import inspect
import re
from datetime import timedelta

import pytest

import raftkv
from raftkv.errors import ConfigError, InvalidRequest, RaftKVError
from tests.contract.recipes.arguments import MADE

SECONDS = {"timeout", "ttl", "reconnect_timeout", "patience", "run_limit", "after", "every", "pause", "keep"}
SECONDS |= {"max_wait", "max_run", "grace", "notice", "delay", "retry_delay"}
SKIPPED = {"proclaim", "leave", "lead"}  # they raise NotHeld; `lead` is a block, which begins with `campaign`
ARGUMENTS = {
    "round_": 1,
    "handler": lambda claim: None,
    "payload": "p",
    "demand": {"gpu": 1},
    "capacity": {"gpu": 1},
    "count": 1,
    "world_size": 1,
    "password": "p",
    "number": 1,
    "ttl": 5,
    "kind": "read",
    "revision": 1,
    "create_revision": 1,
    "lease_id": 1,
    "write": print,
    "keys": ["k"],
    "limits": {"leases_max": 10},
}


def makers():
    """The client, what its methods make, and the transaction."""
    yield "client", lambda kv: kv
    yield "txn", lambda kv: kv.txn()
    yield "guarded", lambda kv: kv.guarded("k", 1)
    for name, args in MADE.items():
        yield name, lambda kv, name=name, args=args: getattr(kv, name)(*args)


@pytest.fixture
def kv(closed_address):
    with raftkv.Client(closed_address, timeout=0.2) as client:
        yield client


def calls():
    """Each method with each of its arguments in SECONDS. Nothing is called here."""
    with raftkv.Client("unused:1") as kv:
        for maker, make in makers():
            made = make(kv)
            for method in dir(made):
                if method.startswith("_") or method in SKIPPED or not callable(getattr(type(made), method, None)):
                    continue
                for name, parameter in inspect.signature(getattr(made, method)).parameters.items():
                    is_position = name == "after" and (maker == "client" or method == "list")  # a revision or a job
                    is_seconds = name in SECONDS and not is_position
                    if is_seconds and parameter.annotation is not inspect.Parameter.empty:
                        yield pytest.param(make, method, name, id=f"{maker}.{method}-{name}")


def needed(method, given, text):
    """A key, a round, and the arguments without a default; `text` for those that ARGUMENTS lacks."""
    for name, parameter in inspect.signature(method).parameters.items():
        is_needed = name in ("key", "round_") or parameter.default is parameter.empty
        if name != given and is_needed and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield name, ARGUMENTS.get(name, text)


@pytest.mark.slow
@pytest.mark.parametrize(("make", "method", "name"), list(calls()))
def test_a_call(kv, make, method, name):
    for value in ("3", float("nan")):
        call = getattr(make(kv), method)
        with pytest.raises((TypeError, InvalidRequest), match=f"not {re.escape(repr(value))}"):
            list(call(**dict(needed(call, name, kv.endpoints[0])), **{name: value}) or ())


@pytest.mark.parametrize("name", ["timeout", "attempt_timeout", "connection_lifetime", "idle_check_after"])
@pytest.mark.parametrize("client", [raftkv.Client, raftkv.connect])
def test_an_option_of_the_client(client, name):
    with pytest.raises(ConfigError, match=f"{name}.*seconds.*'3'"):
        client("unused:1", **{name: "3"})


@pytest.mark.long
@pytest.mark.parametrize(("make", "method", "name"), list(calls()))
def test_a_timedelta_has_the_outcome_of_its_seconds(closed_address, make, method, name):
    def outcome(value):
        with raftkv.Client(closed_address, timeout=0.01) as kv:
            call = getattr(make(kv), method)
            arguments = dict(needed(call, name, kv.endpoints[0])) | {name: value}
            arguments |= {"semaphore": {"capacity": 1}, "wait_all": {"labels": {"a": "b"}}}.get(method, {})
            try:
                return type(call(**arguments))
            except RaftKVError as error:
                return isinstance(error, InvalidRequest)

    assert outcome(timedelta(milliseconds=10)) == outcome(0.01)
