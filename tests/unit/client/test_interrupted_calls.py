"""An exception out of a signal handler can end a call of the blocking client anywhere: an alarm, a time limit, Ctrl-C.
The client stays whole.

Each test raises KeyboardInterrupt at the first place where that can happen, then at the second, and so on, until a call
gets through.
"""

import dis
import gc
import itertools
import linecache
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import Mock

import pytest

import raftkv
from raftkv.client.recipes.base.claims import SharedLease
from raftkv.client.threads.watch import NativeWatch
from tests.support.public import CLIENT_FOLDERS

LIBRARY = tuple(map(str, CLIENT_FOLDERS))

# A socket that is interrupted while it is made is closed by its destructor.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning")


class AtSignalChecks:
    """Raises where CPython runs signal handlers: when a function begins, and when a C function has returned.

    In functions of the standard library, too.
    """

    keeps_tracebacks = True

    def __init__(self, place):
        self.left = place

    def __enter__(self):
        sys.setprofile(self)

    def __exit__(self, *exc_info):
        sys.setprofile(None)

    def __call__(self, frame, event, argument):
        if event in ("call", "c_return") and frame.f_code.co_filename != __file__:
            self.left -= 1
            if not self.left:
                raise KeyboardInterrupt


class AtLines:
    """Raises before each line of the client.

    That is more than signal handlers can do: between some lines only the destructors of a call's objects help.
    """

    keeps_tracebacks = False

    def __init__(self, place):
        self.left = place

    def __enter__(self):
        sys.settrace(self)

    def __exit__(self, *exc_info):
        sys.settrace(None)

    def __call__(self, frame, event, argument):
        if not frame.f_code.co_filename.startswith(LIBRARY):
            return None
        if event == "line" and not self.is_end_of_block(frame):
            self.left -= 1
            if not self.left:
                raise KeyboardInterrupt
        return self

    def is_end_of_block(self, frame):
        """Whether the block of a `with` has ended and __exit__ comes next.

        An exception here would leave every lock of every program locked.
        """
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
        return line.lstrip().startswith("with ") and dis.opname[frame.f_code.co_code[frame.f_lasti]] == "LOAD_CONST"


@pytest.fixture
def kept():
    """Exceptions with their tracebacks, which refer to this list, too."""
    errors = []
    gc.disable()  # in the destructors of other tests' garbage, an exception is only reported
    yield errors
    gc.enable()
    errors.clear()


def interrupt(kind, place, call, kept):
    """Call it, and raise at this place. Returns False when the call has ended before."""
    hook = kind(place)
    try:
        with hook:
            call()
    except KeyboardInterrupt as error:
        if hook.keeps_tracebacks:
            kept.append(error)  # as a notebook and a task runner do: nothing that its frames refer to is freed
        return True
    assert hook.left > 0, "the exception was lost"
    return False


def open_client(cluster):
    """With room for one connection and one write, so that the next call fails if anything of the last one
    stays in use.
    """
    kv = raftkv.Client(cluster.endpoints, connections_max=1, timeout=5.0)
    kv._kv_engine._dispatcher._sessions.current.window = 1
    return kv


@pytest.fixture(autouse=True)
def logger(fake_cluster):
    """The first line for a logger takes a lock of `logging`, which stays locked when that is interrupted."""
    with open_client(fake_cluster) as kv:
        kv.get("k")


KINDS = pytest.mark.parametrize("kind", [AtSignalChecks, pytest.param(AtLines, marks=pytest.mark.long)])


@pytest.mark.slow
@KINDS
@pytest.mark.parametrize("state", ["connected", "connecting"])
def test_an_interrupted_put_is_done_once_or_not_at_all(fake_cluster, kind, state, kept):
    kv = open_client(fake_cluster)
    for place in itertools.count(1):
        if state == "connecting":
            kv.close()
            kv = open_client(fake_cluster)
        else:
            kv.get("k")
        interrupted = interrupt(kind, place, partial(kv.put, f"k{place}", "v"), kept)
        kv.put("next", "write")
        found = kv.get_kv(f"k{place}")
        assert found is None or found.version == 1, place
        if not interrupted:
            break
    kv.close()
    assert found is not None
    assert place > 30


@pytest.mark.slow
@KINDS
def test_a_client_serves_after_an_interrupted_get(fake_cluster, kind, kept):
    with open_client(fake_cluster) as kv:
        kv.put("k", "v")
        for place in itertools.count(1):
            interrupted = interrupt(kind, place, partial(kv.get, "k"), kept)
            assert kv.get("k") == b"v", place
            if not interrupted:
                break
        assert kv.put("k", "w").revision
    assert place > 30


@pytest.mark.slow
def test_other_threads_have_leases_after_an_interrupted_one(fake_cluster, kept):
    def hold():
        with kv.lease(10):
            pass

    with raftkv.Client(fake_cluster.endpoints, timeout=5.0) as kv, ThreadPoolExecutor(1) as other_thread:
        hold()
        for place in itertools.count(1):
            interrupted = interrupt(AtSignalChecks, place, hold, kept)
            other_thread.submit(hold).result(timeout=30)
            if not interrupted:
                break
    assert place > 30


@pytest.mark.slow
def test_other_threads_take_after_an_interrupted_take(fake_cluster, kept):
    with raftkv.Client(fake_cluster.endpoints, timeout=5.0) as kv, ThreadPoolExecutor(1) as other_thread:
        kv.put("in/first", "v")
        kv.take("in/")
        for place in itertools.count(1):
            kv.put("in/a", "v")
            interrupted = interrupt(AtSignalChecks, place, partial(kv.take, "in/"), kept)
            kv.put("in/b", "v")
            assert other_thread.submit(kv.take, "in/", 2).result(timeout=30), place
            if not interrupted:
                break
    assert place > 30


LEASE_HOLDERS = {
    "lease": lambda kv, name: kv.lease(10),
    "lock": lambda kv, name: kv.lock(name),
    "semaphore": lambda kv, name: kv.semaphore(name, 1),
    "double barrier": lambda kv, name: kv.double_barrier(name, 1),
}


def empty_block(held):
    def hold():
        with held:
            pass

    return hold


# An exception in a generator that is being closed is only reported.
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize(
    ("holder", "step"),
    [
        ("lease", 1),
        ("lock", 1),
        pytest.param("semaphore", 7, marks=pytest.mark.long),
        pytest.param("double barrier", 7, marks=pytest.mark.long),
    ],
)
def test_leases_of_an_interrupted_block_are_not_kept_alive(fake_cluster, kept, holder, step):
    """It becomes free by itself, however long the program goes on with this client."""
    stays = set()
    with raftkv.Client(fake_cluster.endpoints, timeout=5.0) as kv:
        with kv.lease(10):
            pass  # starts the thread that renews
        for place in itertools.count(1, step):
            hold = empty_block(LEASE_HOLDERS[holder](kv, f"{holder}-{place}"))
            try:
                interrupted = interrupt(AtSignalChecks, place, hold, kept)
            except AssertionError:
                continue  # the exception ended a generator, whose destructor only reports it
            if kv._kv_engine._renewer._schedule.unshared_ids():
                # By its lines: on a busy machine, a call has more places than the last one, and the same line comes
                # again.
                stays.add(tuple(frame.lineno for frame in traceback.extract_tb(kept[-1].__traceback__)[2:-1]))
                for renewal in list(kv._kv_engine._renewer._schedule._renewals.values()):
                    kv._kv_engine._renewer.remove(renewal)
            if not interrupted:
                break
    assert place > 30
    assert len(stays) <= 3, f"only between the call of __exit__ and its first `try`, not at {stays}"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize(
    "holder",
    ["lock", pytest.param("semaphore", marks=pytest.mark.long), pytest.param("double barrier", marks=pytest.mark.long)],
)
def test_closing_the_client_frees_what_an_interrupted_block_has_left(fake_cluster, kept, holder, monkeypatch):
    """`raftkv lock` relies on that after Ctrl-C. Otherwise the next holder would have to wait for the TTL."""
    monkeypatch.setattr("raftkv.client.threads.lease_keepalive.REVOKE_S", 30.0)  # for a busy machine
    with raftkv.Client(fake_cluster.endpoints, timeout=5.0) as observer:
        for place in itertools.count(1):
            with raftkv.Client(fake_cluster.endpoints, timeout=5.0) as kv:
                with kv.lease(10):
                    pass  # starts the thread that renews
                hold = empty_block(LEASE_HOLDERS[holder](kv, f"{holder}-{place}"))
                try:
                    interrupted = interrupt(AtSignalChecks, place, hold, kept)
                except AssertionError:
                    continue  # the exception ended a generator, whose destructor only reports it
            left = [entry.key for entry in observer.range(prefix=f"{holder}-{place}/").kvs if entry.lease]
            assert not left, "".join(traceback.format_exception(kept[-1]))
            kept.clear()
            if not interrupted:
                break
    assert place > 30


def test_an_interrupted_holder_keeps_its_lock_until_its_client_is_closed(raftkv_cluster, monkeypatch):
    """It may still be cleaning up in the outer block, so the next holder must not start at once."""
    with raftkv.Client() as observer:
        with raftkv.Client() as kv:
            lock = kv.lock("merge", ttl=60, reentrant=True)
            lock.acquire()
            monkeypatch.setattr(lock._async, "_may_reenter", Mock(side_effect=KeyboardInterrupt))
            with pytest.raises(KeyboardInterrupt):
                lock.acquire()
            raftkv_cluster.advance(30)
            assert lock.lost.is_set()
            assert observer.lock("merge").locked()
        assert not observer.lock("merge").locked()


def test_a_shared_lease_outlives_an_interrupted_client(raftkv_cluster, monkeypatch):
    """Other clients still need it."""
    with pytest.raises(KeyboardInterrupt), raftkv.Client() as kv, kv.lease(60, shared_id=7) as lease:
        monkeypatch.setattr(lease, "revoke", Mock(side_effect=KeyboardInterrupt))
    with raftkv.Client() as other:
        assert other.lease_keep_alive_once(7) == 60


@pytest.mark.parametrize(
    ("kind", "attributes"), [(NativeWatch, {}), (NativeWatch, {"_closed": None}), (SharedLease, {})]
)
def test_an_object_whose_construction_was_interrupted_ends_quietly(monkeypatch, kind, attributes):
    reported = []
    monkeypatch.setattr(sys, "unraisablehook", reported.append)
    made = kind.__new__(kind)
    vars(made).update(attributes)
    del made
    assert reported == []
