"""The blocking client asks all members for their status at the same time."""

import threading

import pytest

import raftkv
from raftkv.client.threads.dispatcher import NativeDispatcher
from raftkv.wire.commands import OK

ADDRESSES = [f"127.0.0.1:{port}" for port in (1, 2, 3)]


@pytest.mark.parametrize("has_threads", [True, False])
def test_no_member_waits_for_the_answer_of_another(monkeypatch, has_threads):
    all_asked = threading.Barrier(len(ADDRESSES) if has_threads else 1, timeout=30)

    def ask(dispatcher, address, *_):
        all_asked.wait()
        return [OK, {"id": int(address[-1]), "role": "follower"}]

    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(NativeDispatcher, "ask", ask)
    if not has_threads:
        monkeypatch.setattr(threading.Thread, "start", refuse)
    with raftkv.Client(ADDRESSES, timeout=60) as kv:
        assert [row["endpoint"] for row in kv.status()] == ADDRESSES
