"""How the ranks of an init method agree on a store that no earlier run has written to.

The keys of a run stay for some time after its last rank has stopped, and a rank that restarts within that time must
not read the stale addresses in them. So the ranks first meet in an *attempt*: all arrive, then all confirm, and the
last to confirm picks a random name for the store. A process that stopped before the others arrived cannot confirm.

A new process that finds its rank taken aborts the attempt, since the other process belongs to an earlier run. It first
joins the next attempt, whose name it picks, so that it has the rank there even if the other process is still waiting.
The processes that wait in the aborted attempt move on to the next one. Each attempt has its own lease, so that a job
that fails again and again does not accumulate keys.
"""

import logging
import os
import socket
from contextlib import suppress
from typing import Callable, Final

from raftkv.api.blocking.rendezvous import Store
from raftkv.api.threads_client import Client
from raftkv.client.process import clock, fork
from raftkv.client.recipes.base import adapter
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.errors import ClientClosed, DeadlineExceeded, InvalidRequest, LockLost, RaftKVError
from raftkv.rendezvous.contact import when_available
from raftkv.rendezvous.round import alive_prefix, round_prefix
from raftkv.rendezvous.store import MISSING_S, NAMES_MAX
from raftkv.torch.retention import begin_lasting_store
from raftkv.wire import causes

logger = logging.getLogger(__name__)

FIRST_REPORT_S: Final = 10.0
REPORT_S: Final = 30.0
_REPORT: Final = "report"
_ATTEMPT: Final = "attempt"
_CAME: Final = "came"
_CONFIRMED: Final = "confirmed"
_ENDED: Final = b"ended "  # followed by the name of the next attempt


def meet(
    kv: Client,
    run_id: str,
    round_: int,
    rank: int,
    world_size: int,
    *,
    ttl_s: float = 30.0,
    timeout_s: float = 300.0,
    series: str | None = None,
) -> str:
    """Wait for all ranks, and return the run id of the store for them.

    With a `series`, that store is kept as retention.py describes, and otherwise for `ttl_s`.
    Raises DeadlineExceeded, and InvalidRequest when another process has the same rank or another world size.
    """
    deadline = Deadline(timeout_s)
    me = f"{_draw_name()} {socket.gethostname()} (pid {os.getpid()})"

    where = f"run {run_id!r}, round {round_}"

    def meeting(attempt: str) -> Store:
        return kv.rendezvous(f"{run_id}.{attempt}.meeting", round_, ttl=ttl_s)

    def begin_store() -> str:
        """Start the ranks' store before they learn its name.

        Otherwise all would race to start it, with two writes each.
        """
        name = _draw_name()
        store_id = f"{run_id}.{name}"
        if series is not None:
            begin_lasting_store(kv, run_id, store_id, round_, series=series, timeout_s=timeout_s, idle_s=ttl_s)
            return name
        with kv.rendezvous(store_id, round_, ttl=ttl_s):
            return name

    def attend(run: Store) -> str:
        attempt = run.compare_set(_ATTEMPT, "", _draw_name()).decode()
        is_first = True
        while True:
            with meeting(attempt) as store:
                conflict = _join(store, me, rank, world_size)
                if not conflict:
                    outcome = _wait_for_all(store, _CAME, world_size, deadline, _draw_name, where)
                    if not outcome.startswith(_ENDED):
                        outcome = _wait_for_all(store, _CONFIRMED, world_size, deadline, begin_store, where)
                    if not outcome.startswith(_ENDED):
                        name = f"{run_id}.{outcome.decode()}"
                        if rank == 0:
                            _note_ranks(store, kv.rendezvous(name, round_, ttl=ttl_s), world_size)
                        return name
                elif is_first:
                    following = _draw_name()
                    with meeting(following) as next_store:
                        _join(next_store, me, rank, world_size)
                    outcome = _ENDED + following.encode()
                    store.multi_set([_CAME, _CONFIRMED], [outcome, outcome])
                else:
                    # A second conflict means that the other process is alive, and not a leftover of an earlier run.
                    raise InvalidRequest(conflict)
            attempt = run.compare_set(_ATTEMPT, attempt, outcome.removeprefix(_ENDED)).decode()
            is_first = False

    while True:
        run = kv.rendezvous(run_id, round_, ttl=ttl_s)
        wait_for_cluster(kv, run_id, round_, deadline, run)
        try:
            with run:
                return attend(run)
        except LockLost as error:
            # The meeting expires if all ranks that wait in it are paused. They then arrive again.
            if causes.cause_of(error) != causes.ROUND_EXPIRED or deadline.has_passed:
                raise


def wait_for_cluster(kv: Client, run_id: str, round_: int, deadline: Deadline, store: Store | None) -> None:
    """Wait until the cluster is available, and enter the store if one is given. Raises RaftKVError."""

    async def enter() -> None:
        if store is not None:
            store.__enter__()

    title, key = f"run {run_id!r}, round {round_}", round_prefix(run_id, round_)
    adapter.run(when_available(adapter.blocking(kv), deadline, title, key, enter, logger.warning))


def report_alive(kv: Client, run_id: str, round_: int, rank: int, ttl_s: float, store: Store | None = None) -> None:
    """Keep a key for this rank until the client is closed, so that `raftkv rendezvous` knows that it runs.

    `store` is renewed as often as that key, however long its own TTL is. So a later start sees that it is in use, and
    a waiting rank soon notices that it was closed.
    """
    key = alive_prefix(round_prefix(run_id, round_)) + b"%d" % rank

    def renew_store() -> None:
        if store is not None:
            with suppress(RaftKVError):
                adapter.run(store._async._round.renew_now())

    def keep() -> None:
        while True:
            try:
                lease = kv.lease(ttl_s)
                lease._is_loss_harmless = True  # it serves only the display, and is replaced after a pause
                with lease:
                    kv.put(key, "", lease=lease)
                    while not lease.lost.wait(ttl_s / 3):
                        renew_store()
            except ClientClosed:
                return
            except RaftKVError:
                clock.sleep(ttl_s / 3)  # the rank trains on, and is shown as missing meanwhile
            renew_store()

    fork.new_thread("raftkv-rank", keep).start()


def _draw_name() -> str:
    return os.urandom(8).hex()


def _join(store: Store, me: str, rank: int, world_size: int) -> str:
    """Take part in an attempt. Returns why that is impossible, or an empty string on success."""
    size = int(store.compare_set("world_size", "", str(world_size)))
    if size != world_size:
        return f"rank {rank} has world size {world_size}, but another rank has {size}"
    if store.compare_set(f"rank/{rank}", "", me) != me.encode():
        return (
            f"another process takes part as rank {rank}: "
            "give each job that runs at the same time a run id of its own, or another round="
        )
    return ""


def _wait_for_all(
    store: Store, step: str, world_size: int, deadline: Deadline, new_name: Callable[[], str], where: str
) -> bytes:
    """Wait until all ranks have reached this step. Raises DeadlineExceeded.

    Returns the name that the last rank got from `new_name`, or _ENDED followed by the name of the next attempt.
    """
    number = store.add(f"{step}/count", 1)
    if number == world_size:
        return store.compare_set(step, "", new_name())
    wait_s = FIRST_REPORT_S
    while True:
        with suppress(DeadlineExceeded):
            return store.get(step, min(wait_s, deadline.remaining_s))
        if deadline.has_passed:
            raise DeadlineExceeded(f"timeout in {where}: timed out {_who_is_missing(store, step, world_size)}")
        try:
            logger.warning("%s: %s", where, _report(store, step, world_size, number))
        except RaftKVError as error:
            logger.warning("%s: waiting for the other ranks, and for the cluster: %s", where, error)
        wait_s = REPORT_S


def _report(store: Store, step: str, world_size: int, number: int) -> str:
    """Describe which ranks are missing, for the rank that arrived in position `number`.

    If each rank listed all ranks, the work would be quadratic. So only the ranks in positions 1, 2, 4, 8 and so on make
    the list, and the others read their text.
    """
    key = f"{step}/{_REPORT}"
    if number.bit_count() > 1 and store.check([key]):
        return store.get(key, MISSING_S).decode()
    text = _who_is_missing(store, step, world_size)
    store.set(key, text)
    return text


def _note_ranks(meeting: Store, store: Store, world_size: int) -> None:
    """Record the host and process id of each rank in the ranks' store, for `raftkv rendezvous`."""
    values = meeting.multi_get([f"rank/{rank}" for rank in range(world_size)])
    with store:
        store._note_ranks([value.decode().partition(" ")[2] for value in values])


def _who_is_missing(store: Store, step: str, world_size: int) -> str:
    if step == _CONFIRMED:
        count = store.add(f"{step}/count", 0)
        if count >= world_size:
            return f"waiting for the store: all {world_size} ranks are ready"
        return f"waiting: {count} of {world_size} ranks are ready, and the other ranks arrived but then stopped"
    came = {int(key[5:]) for key in store.list_keys() if key.startswith(b"rank/")}
    missing = [rank for rank in range(world_size) if rank not in came]
    if not missing:  # the last rank came after the wait had timed out, for example while this process was paused
        return f"waiting: all {world_size} ranks have come, but not all are ready yet"
    return f"waiting for {len(missing)} of {world_size} ranks: {_some(missing)}; have come: {_some(sorted(came))}"


def _some(ranks: list[int]) -> str:
    more = f" and {len(ranks) - NAMES_MAX} more" if len(ranks) > NAMES_MAX else ""
    return ", ".join(map(str, ranks[:NAMES_MAX])) + more
