"""The state of a torchrun run in the cluster, as a backend of torch's dynamic rendezvous.

It is one key, which is written by compare-and-set on the key's revision.
"""

import pickle
import time
from datetime import timedelta
from io import BytesIO
from typing import Any, Callable, Final, Iterable

import torch.distributed.elastic.rendezvous.dynamic_rendezvous as dynamic_rendezvous
from torch.distributed.elastic.rendezvous.api import RendezvousConnectionError, RendezvousStateError
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousBackend, Token

from raftkv.client.blocking.kept_lease import KeptLease
from raftkv.client.recipes.rendezvous.round import shared_lease_id
from raftkv.client.recipes.rendezvous.torchrun.view import STATE_PREFIX, TorchrunRecord
from raftkv.client.results import TxnResult
from raftkv.client.sansio.txn import ModRevision, Put, missing
from raftkv.client.threads_client import Client
from raftkv.errors import LeaseNotFound, RaftKVError
from raftkv.torch.local_times import LocalTimes
from raftkv.torch.url import TTL_S

NAME: Final = "raftkv"
NAMES_MAX: Final = 10  # in one line of the log
_STATE_CLASSES: Final = {
    *((dynamic_rendezvous.__name__, name) for name in ("_RendezvousState", "_NodeDesc")),
    *(("datetime", name) for name in ("datetime", "timezone", "timedelta")),
}


class RaftKVBackend(RendezvousBackend):
    """The state of a run's rendezvous: one key, whose revision is the token.

    torch closes the state at the end of each run. An agent that took part sees it closed from then on. Any other agent
    starts a new run in its place. The value is a TorchrunRecord and torch's pickled state.

    A run's number is the revision at which it started, and torch's rounds count from there. Each round takes at least
    one write, so no two runs have a round in common. The agents' keys contain the round: a run never reads those of
    another.

    With `spares`, an agent that finds all places taken waits for one to become free. Otherwise it raises
    RendezvousStateError once it has seen a sign of life from all nodes of the run.
    """

    def __init__(self, client: Client, run_id: str, ttl_s: float = TTL_S, *, spares: bool = False) -> None:
        self.node: Any = None
        """torch's description of this agent, as it stands in the state."""
        self.settings: Any = None
        """torch's settings of the run, which include the number of nodes."""
        self.record = TorchrunRecord(0)
        """The record of the run, as this agent has last read or written it."""
        self.closed_because = ""
        """Who has closed the run, and why; empty unless an operator has."""
        self.workers_failed = False
        """This agent leaves the current round because its workers have failed."""
        self.participants: frozenset[Any] = frozenset()
        """The nodes that take part, as this agent has last read or written it; empty when the run is closed."""
        self.call_timeout_s: float | None = None
        """The timeout of a request; None: that of the client."""
        self._client = client
        self._run_id = run_id
        self._key = STATE_PREFIX + run_id.encode()
        self._ttl_s = ttl_s
        self._spares = spares
        self._lease: KeptLease | None = None
        self._has_read = False
        self._own_run: int | None = None
        self._last_state = b""
        self._first_heartbeats: dict[Any, Any] = {}
        self._contact_at = time.monotonic()
        self._times = LocalTimes()

    @property
    def name(self) -> str:
        return NAME

    def get_state(self) -> tuple[bytes, Token] | None:
        found = _translated(lambda: self._client.range(self._key, timeout=self.call_timeout_s))
        self._note_contact()
        self._has_read = True
        if not found.kvs:
            if self._own_run is not None:
                return self._restore()
            self.record = self._new_record(found.revision)
            return _new_state(found.revision), None
        kv = found.kvs[0]
        record, pickled = TorchrunRecord.unpack(kv.value)
        if self._own_run is not None and record.closed_run == self._own_run:
            self.closed_because = record.closed_because
        if self._own_run not in (None, record.run) or self.closed_because:
            self.participants = frozenset()
            return _new_state(found.revision, closed=True), kv.mod_revision
        state = _load_state(pickled)
        if self._own_run is None and (state.closed or record.is_closed):
            # The agents of the closed run may not have read the reason yet.
            self.record = self._new_record(found.revision)._replace(
                closed_run=record.closed_run, closed_because=record.closed_because
            )
            return _new_state(found.revision), kv.mod_revision
        self.record = record
        self._settle(state)
        self._check_places(state)
        return self._shown(state), kv.mod_revision

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        if not self._has_read:
            self.get_state()
        condition = missing(self._key) if token is None else ModRevision(self._key) == int(token)
        written = pickle.loads(state)
        if written.closed and self.node is not None and self.node not in written.participants:
            return state, token, True  # the others go on: this node was replaced while it was cut off
        self._settle(written)
        self._times.hide(written)
        record, value = self._next_record(written), pickle.dumps(written)
        done = _translated(lambda: self._write(condition, record.pack(value)))
        self._note_contact()
        if done.succeeded:
            self.record = record
            if self._spares or self.node not in written.redundancy_list:
                self._own_run = record.run
            return self._shown(written), done.revision, True
        found = self.get_state()
        return None if found is None else (*found, False)

    def _restore(self) -> tuple[bytes, Token] | None:
        """Write the state of the own run again, which expired while all agents were cut off from the cluster.

        Otherwise a node that starts now would begin another run beside this one.
        """
        written = self.set_state(self._last_state)
        return None if written is None else written[:2]

    def close(self) -> None:
        """Stop keeping the state alive. It is deleted `ttl_s` seconds after the last agent has stopped."""
        lease, self._lease = self._lease, None
        if lease is not None:
            _translated(lease.revoke)

    def _write(self, condition: Any, value: bytes) -> TxnResult:
        """Write the state on the lease that all agents of the run keep alive together."""
        for last in (False, True):
            if self._lease is None or self._lease.lost.is_set():
                self._lease = self._client.lease(self._ttl_s, shared_id=shared_lease_id(self._key)).__enter__()
            put = Put(self._key, value, lease=self._lease.id)
            try:
                return self._client.txn().if_(condition).then(put).commit(timeout=self.call_timeout_s)
            except LeaseNotFound:
                self._lease = None  # it expired while this agent was cut off
                if last:
                    raise
        raise AssertionError("the second attempt returns or raises")

    def _new_record(self, run: int) -> TorchrunRecord:
        settings = self.settings
        return TorchrunRecord(run, *(() if settings is None else (settings.min_nodes, settings.max_nodes)))

    def _next_record(self, state: Any) -> TorchrunRecord:
        """The record that belongs to torch's `state`, which follows the one last read."""
        record, me = self.record, "" if self.node is None else _name(self.node)
        by_rank = tuple(_name(node) for node in sorted(state.participants, key=state.participants.__getitem__))
        waiting = {_name(node) for node in state.wait_list}
        following = record._replace(
            is_running=state.complete,
            present=by_rank if state.complete else (),
            waiting=tuple(sorted(waiting if state.complete else waiting.union(by_rank))),
            spares=tuple(sorted(map(_name, state.redundancy_list))),
            has_ended=state.closed,
        )
        if state.complete and state.round != record.torch_round:
            joined = tuple(node for node in by_rank if node not in record.nodes)
            left = tuple(node for node in record.nodes if node not in by_rank)
            return following._replace(
                round=record.round + 1,
                torch_round=state.round,
                nodes=by_rank,
                joined=joined,
                left=left,
                cause=_cause(record, joined, left),
                failed_on="",
            )
        if self.workers_failed and me in record.present and me not in following.present and not record.failed_on:
            return following._replace(failed_on=me)
        return following

    def _note_contact(self) -> None:
        """The cluster has answered. Agents renew their heartbeats all the time, so a long pause was an outage."""
        now = time.monotonic()
        settings = self.settings
        if settings is not None and now - self._contact_at > 2 * settings.keep_alive_interval.total_seconds():
            self._times.restart()
        self._contact_at = now

    def _shown(self, state: Any) -> bytes:
        """The state for torch, with the times of this host."""
        self.participants = frozenset() if state.closed else frozenset(state.participants)
        self._times.show(state, timedelta(0) if self.settings is None else self.settings.timeout.last_call)
        self._last_state = pickle.dumps(state)
        return self._last_state

    def _settle(self, state: Any) -> None:
        """Let nodes that wait for a full round become spares. Otherwise torch's agents start another round for them,
        and as one of them has no place in that either, they would never stop.
        """
        if state.complete and self.settings is not None and len(state.participants) >= self.settings.max_nodes:
            state.redundancy_list |= state.wait_list
            state.wait_list = set()

    def _check_places(self, state: Any) -> None:
        """Raise RendezvousStateError if this agent is one too many, and all others are alive."""
        if self._spares or self.node not in state.redundancy_list:
            self._first_heartbeats = {}
            return
        beats = {node: state.last_heartbeats.get(node) for node in state.participants}
        if beats.keys() != self._first_heartbeats.keys():
            self._first_heartbeats = beats  # a node has left: a place may be free
        elif beats and all(beats[node] != first for node, first in self._first_heartbeats.items()):
            raise RendezvousStateError(
                f"run {self._run_id!r} is already running on {listed(map(_name, beats))}, and --nnodes allows no more "
                "nodes. Give another job an --rdzv-id of its own. To let this node wait as a spare, "
                "start it with --rdzv-conf=spares=1"
            )


def _cause(before: TorchrunRecord, joined: tuple[str, ...], left: tuple[str, ...]) -> str:
    """Why a round follows `before`."""
    if not before.round:
        return "the run started"
    causes = [text for text, some in (("nodes joined", joined), ("nodes left or failed", left)) if some]
    if not causes:
        causes = [f"workers failed on {before.failed_on}" if before.failed_on else "workers failed"]
    return " and ".join(causes)


class _StateUnpickler(pickle.Unpickler):
    """Loads torch's state, and refuses anything else: a pickle could run code,
    and torch loads the same one after this.
    """

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) not in _STATE_CLASSES:
            raise RendezvousStateError(f"the rendezvous state contains {module}.{name}, which torch does not write")
        return super().find_class(module, name)


def _load_state(pickled: bytes) -> Any:
    """torch's state. Raises RendezvousStateError."""
    try:
        return _StateUnpickler(BytesIO(pickled)).load()
    except RendezvousStateError:
        raise
    except Exception as error:
        raise RendezvousStateError(f"the rendezvous state is corrupt: {error}") from error


def _new_state(round_: int, *, closed: bool = False) -> bytes:
    state = dynamic_rendezvous._RendezvousState()
    state.round, state.closed = round_, closed
    return pickle.dumps(state)


def _name(node: Any) -> str:
    return f"{node.addr} (pid {node.pid})"


def listed(names: Iterable[str]) -> str:
    """The names for a message, at most NAMES_MAX of them."""
    ordered = sorted(names)
    more = f" and {len(ordered) - NAMES_MAX} more" if len(ordered) > NAMES_MAX else ""
    return (", ".join(ordered[:NAMES_MAX]) or "none") + more


def _translated(call: Callable[[], Any]) -> Any:
    """Calls, and raises RendezvousConnectionError in place of a RaftKVError."""
    try:
        return call()
    except RaftKVError as error:
        raise RendezvousConnectionError(f"cannot read or write the rendezvous state: {error}") from error


__all__ = ["NAME", "RaftKVBackend", "listed"]
