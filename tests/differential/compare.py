"""Runs one story at etcd and raftkv and compares all answers, the events of watches, and finally the state at every
revision.

A failing story is shrunk: steps are dropped, then parts of transactions, as long as there is a difference.
"""

import time
from typing import Any, Callable, Sequence, TypeAlias

from raftkv.wire.etcd import kv_pb2 as kv
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import Status
from raftkv.wire.validate import LEASE_TTL_MS_MAX
from tests.differential.real import Etcd, EtcdWatch, rpc_range
from tests.differential.stories import (
    COMPACT,
    DELETE,
    GRANT,
    LEASES,
    PUT,
    RANGE,
    REVOKE,
    TIME_TO_LIVE,
    TXN,
    Step,
    StoryGenerator,
    alarm,
    moved,
    operations_of,
)
from tests.differential.twin import Twin, TwinWatch
from tests.support.replay import replay

SHORT_TTL_SECONDS = 100
STALL_SECONDS = 1.5
LENGTH = 60
MODULE = ("-m", "tests.differential")


class Difference(AssertionError):
    """etcd and raftkv gave different answers."""


class Stalled(Exception):
    """This machine was so slow that a short lease may have expired."""


class Pair:
    """A real etcd and a store that starts at its revision. `fresh`: etcd is new and was never compacted."""

    def __init__(self, etcd: Etcd, *, fresh: bool = False) -> None:
        if not fresh:
            etcd.reset()
        self._etcd = etcd
        self._base = etcd.revision - 1
        self.twin = Twin(etcd.revision, etcd.compact_revision)
        self._is_full = False
        self._watches: list[tuple[rpc.WatchCreateRequest, EtcdWatch, TwinWatch]] = []

    def run(self, steps: list[Step]) -> None:
        """Raises Difference."""
        try:
            self._watch(rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", prev_kv=True), "at first")
            for number, (method, request) in enumerate(steps):
                where, request = f"step {number}", moved(request, self._base)
                if method is not None:
                    self._request(method, request, where)
                elif isinstance(request, rpc.WatchCreateRequest):
                    self._watch(request, where)
                elif request is not None:
                    self._alarm(request)
                else:
                    self.twin.settle()
            self._alarm(alarm(on=False))
            for request, real, ours in self._watches:
                self._compare_events(request, real, ours, "at the end")
            self.compare_state()
        finally:
            for _, real, ours in self._watches:
                real.close()
                ours.close()

    def _request(self, method: Any, request: Any, where: str) -> None:
        if self._is_full and differs_when_full(request):
            return
        if method is COMPACT:
            self._read_all_watches()
        began = time.monotonic()
        real, ours = self.ask(method, request, where)
        if method is GRANT and not isinstance(real, Status) and _is_passing(request):
            try:
                self._revoke(real.ID, ours.ID, f"{where}, revoked")
            finally:
                if time.monotonic() - began > STALL_SECONDS:
                    raise Stalled()  # whatever the answer: the lease may have expired

    def _alarm(self, request: rpc.AlarmRequest) -> None:
        self._is_full = request.action == rpc.AlarmRequest.ACTIVATE
        self._etcd.alarm(request)
        self.twin.alarm(request)

    def _watch(self, request: rpc.WatchCreateRequest, where: str) -> None:
        """Start a watch on both. One from the past must read all history first, because a later step may compact it."""
        current = self.twin.store.revision
        if request.start_revision == self.twin.store.compact_revision:
            return  # until 3.5.18, etcd can miss the deletions of that revision
        if 0 < request.start_revision <= current and self._is_full:
            return  # without new events, the end of the history cannot be seen
        real, ours = self._etcd.watch(request), self.twin.watch(request)
        for number, response in enumerate(ours.began):
            if number:
                real.read_end()
            both = (comparable(request, began) for began in (real.began[number], response))
            self._compare(f"{where}: watch", request, *both)
        if not ours.is_on:
            real.close()
            ours.close()
            return
        self._watches.append((request, real, ours))
        if 0 < request.start_revision <= current:
            self._compare_events(request, real, ours, where)

    def _read_all_watches(self) -> None:
        """Read all watches up to now before a compaction: etcd looks up previous values when it sends an event."""
        current = self.twin.store.revision
        if current == self._base + 1 or not self._watches:
            return
        everything = self._watches[0][1].read_until(current)  # each revision has an event of some key
        for request, real, ours in self._watches:
            began = request.start_revision or real.began[0].header.revision + 1
            revisions = [event.kv.mod_revision for event in everything if is_watched(request, event)]
            if revisions and revisions[-1] >= began:
                real.read_until(revisions[-1])
                ours.read_until(revisions[-1])

    def _compare_events(self, request: rpc.WatchCreateRequest, real: EtcdWatch, ours: TwinWatch, where: str) -> None:
        """Put and delete the first key of the range, so that the watch gets a last event. Then compare all events."""
        self.ask(PUT, rpc.PutRequest(key=request.key or b"\0"), f"{where}: put for a watch")
        self.ask(DELETE, rpc.DeleteRangeRequest(key=request.key or b"\0"), f"{where}: delete for a watch")
        last = self.twin.store.revision - (rpc.WatchCreateRequest.NODELETE in request.filters)
        if request.start_revision > last:
            return
        heard, expected = real.read_until(last), ours.read_until(last)
        if heard != expected:
            both = ("\n".join(map(shown, events)) for events in (heard, expected))
            raise Difference("{}: events\n{}\n  etcd:\n{}\n  raftkv:\n{}".format(where, shown(request), *both))

    def ask(self, method: Any, request: Any, where: str) -> tuple[Any, Any]:
        """Both answers, which are equal except for generated ids."""
        real, ours = self._etcd.call(method, request), self.twin.call(method, request)
        self._compare(f"{where}: {method.path}", request, comparable(request, real), comparable(request, ours))
        return real, ours

    def _revoke(self, real_id: int, our_id: int, where: str) -> None:
        real = self._etcd.call(REVOKE, rpc.LeaseRevokeRequest(ID=real_id))
        ours = self.twin.call(REVOKE, rpc.LeaseRevokeRequest(ID=our_id))
        self._compare(where, None, comparable(None, real), comparable(None, ours))

    def _compare(self, where: str, request: Any, real: Any, ours: Any) -> None:
        if real != ours:
            raise Difference(f"{where}\n{shown(request)}\n  etcd:\n{shown(real)}\n  raftkv:\n{shown(ours)}")

    def compare_state(self) -> None:
        """Compare every readable revision, the unreadable ones around them, and the leases with their keys."""
        current = self.twin.store.revision
        for revision in range(self.twin.store.compact_revision - 1, current + 2):
            self.ask(RANGE, rpc_range(revision=revision), f"state at revision {revision} of {current}")
        leases, _ = self.ask(LEASES, rpc.LeaseLeasesRequest(), "leases")
        for lease in leases.leases:
            self.ask(TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=lease.ID, keys=True), "keys of a lease")


MakePair: TypeAlias = Callable[[], Pair]
"""Creates an empty pair at one revision for a story."""


def is_watched(request: rpc.WatchCreateRequest, event: kv.Event) -> bool:
    """Whether an event is in the range of a watch and passes its filters."""
    key, first, end = event.kv.key, request.key or b"\0", request.range_end
    inside = key == first if not end else key >= first and (end == b"\0" or key < end)
    unwanted = rpc.WatchCreateRequest.NODELETE if event.type == kv.Event.DELETE else rpc.WatchCreateRequest.NOPUT
    return inside and unwanted not in request.filters


def differs_when_full(request: Any) -> bool:
    """Whether etcd and raftkv differ on purpose while the store is full: see docs/reference/etcd-compat.md."""
    if isinstance(request, rpc.LeaseGrantRequest):
        return request.TTL > LEASE_TTL_MS_MAX // 1000
    if not isinstance(request, rpc.TxnRequest):
        return False
    direct = any(operation.HasField("request_put") for operation in (*request.success, *request.failure))
    return not direct and any(operation.HasField("request_put") for operation in operations_of(request))


def _is_passing(grant: rpc.LeaseGrantRequest) -> bool:
    return grant.ID == 0 or grant.TTL < SHORT_TTL_SECONDS


def comparable(request: Any, answer: Any) -> Any:
    """The answer without what may differ: ids of servers, generated ids, remaining seconds, undefined order."""
    if isinstance(answer, Status):
        return answer
    copy = type(answer)()
    copy.CopyFrom(answer)
    revision = copy.header.revision
    copy.header.Clear()
    copy.header.revision = revision
    if isinstance(copy, rpc.LeaseGrantResponse) and request.ID == 0:
        assert copy.ID > 0, "an id that was drawn is positive"
        copy.ID = 0
    elif isinstance(copy, rpc.LeaseTimeToLiveResponse):
        assert copy.grantedTTL >= copy.TTL
        copy.TTL = min(copy.TTL, 0)
        keys = sorted(copy.keys)
        del copy.keys[:]
        copy.keys.extend(keys)
    elif isinstance(copy, rpc.LeaseLeasesResponse):
        ids = sorted(lease.ID for lease in copy.leases)
        del copy.leases[:]
        copy.leases.extend(rpc.LeaseStatus(ID=lease_id) for lease_id in ids)
    return copy


def shown(message: Any) -> str:
    if message is None or isinstance(message, Status):
        return f"    {message}"
    text = str(message) or "(empty)"
    for character, count in (("k", 480), ("v", 300)):
        text = text.replace(character * count, f"<{count} times {character}>")
    return "\n".join(f"    {line}" for line in text.splitlines())


def difference_in(make_pair: MakePair, steps: list[Step]) -> Difference | None:
    """Run the story. Returns the difference, if any."""
    for _ in range(3):
        try:
            make_pair().run(steps)
        except Difference as error:
            return error
        except Stalled:
            continue
        return None
    raise Stalled("three times in a row: this machine is too slow for short leases")


def run_seed(make_pair: MakePair, seed: int, length: int = LENGTH, module: Sequence[str] = MODULE) -> None:
    """Raises Difference with the shortest story that still shows one, and how to run it again."""
    steps = StoryGenerator(seed).story(length)
    first = difference_in(make_pair, steps)
    if first is None:
        return
    steps = shrunk(make_pair, steps)
    error = difference_in(make_pair, steps) or f"{first}\n(not reproduced: it may depend on timing)"
    lines = [f"{_name(method, request)}\n{shown(request)}" for method, request in steps]
    again = replay(*module, "--seed", seed, "--length", length)
    raise Difference("\n".join([f"{len(steps)} step(s):", *lines, str(error), again]))


def _name(method: Any, request: Any) -> str:
    if method is not None:
        return str(method.path)
    return "(commit, restart)" if request is None else f"({type(request).__name__})"


def shrunk(make_pair: MakePair, steps: list[Step]) -> list[Step]:
    """The shortest story with a difference: drop smaller and smaller pieces, then parts of transactions."""
    size = len(steps) // 2
    while size:
        start = 0
        while start < len(steps):
            fewer = steps[:start] + steps[start + size :]
            if difference_in(make_pair, fewer) is not None:
                steps = fewer
            else:
                start += size
        size //= 2
    for number, (method, request) in enumerate(steps):
        if method is TXN:
            smaller = _shrunk_txn(make_pair, steps, number, request)
            steps = [*steps[:number], (method, smaller), *steps[number + 1 :]]
    return steps


def _shrunk_txn(make_pair: MakePair, steps: list[Step], number: int, request: rpc.TxnRequest) -> rpc.TxnRequest:
    for name in ("compare", "success", "failure"):
        for position in reversed(range(len(getattr(request, name)))):
            smaller = rpc.TxnRequest()
            smaller.CopyFrom(request)
            del getattr(smaller, name)[position]
            if difference_in(make_pair, [*steps[:number], (TXN, smaller), *steps[number + 1 :]]) is not None:
                request = smaller
    return request
