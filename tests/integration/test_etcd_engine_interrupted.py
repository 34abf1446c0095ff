"""An exception from a signal handler ends a call on `etcd://`. The client's streams go on, and `close` returns."""

import gc
import itertools
import sys
from contextlib import suppress

import pytest

import raftkv
from raftkv.client.etcd import threads_dispatcher
from raftkv.errors import DeadlineExceeded

pytestmark = pytest.mark.integration


class InGrpc:
    """Raises where CPython runs signal handlers in gRPC's own code for channels: after its calls of C functions."""

    def __init__(self, place):
        self.left = place

    def __call__(self, frame, event, argument):
        is_in_grpc = frame.f_code.co_filename.endswith("grpc/_channel.py") and frame.f_code.co_name != "__del__"
        if event in ("call", "c_return") and is_in_grpc:
            self.left -= 1
            if not self.left:
                raise KeyboardInterrupt


def wait_briefly(kv, lease):
    with suppress(DeadlineExceeded):
        kv.wait("interrupted/never", timeout=0.02)


def watch_briefly(kv, lease):
    with kv.watch("interrupted/never") as watch:
        watch.poll(0)


def renew(kv, lease):
    kv.lease_keep_alive_once(lease)


def get(kv, lease):
    kv.get("interrupted/never")


@pytest.mark.parametrize("call", [wait_briefly, watch_briefly, renew, get])
def test_the_client_goes_on_wherever_grpc_is_interrupted(healthy, monkeypatch, call):
    monkeypatch.setattr(threads_dispatcher, "CLOSE_WAIT_S", 0.02)
    endpoint = "etcd://" + healthy.leader().client_endpoint
    with raftkv.Client(endpoint) as kv:
        lease = kv.lease_grant(600).id
    for place in itertools.count(1):
        kv, hook = raftkv.Client(endpoint), InGrpc(place)
        kv.get("interrupted/never")
        gc.disable()  # in a destructor, an exception is only reported
        sys.setprofile(hook)
        try:
            with suppress(KeyboardInterrupt):
                call(kv, lease)
        finally:
            sys.setprofile(None)
            gc.enable()
        assert kv.lease_keep_alive_once(lease) > 0, place
        kv.close()  # if it hangs, the deadline of the test ends it
        if hook.left > 0:
            break
