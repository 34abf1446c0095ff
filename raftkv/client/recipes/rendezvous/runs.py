"""What an operator sees of rendezvous, and how a run is closed: `raftkv rendezvous`.

There are four kinds of runs. Each writes down what is shown here beside its own data:

- torchrun: the key `rdzv-state/RUN`. Its first line is a TorchrunRecord. The rest is torch's pickled state, which this
  module never loads. The rounds `RUN.agents` and `RUN.<16 hex digits>` belong to it.
- init method (`raftkv://`): while the ranks meet, the round `RUN` names the attempt, and the ranks are in the round
  `RUN.ATTEMPT.meeting` (torch/meeting.py). After that they are in the key `ranks` of the round `RUN.<16 hex digits>`.
- torchft: the round `RUN.torchft` (torchft_quorum.py).
- store: any other round of `kv.rendezvous`. It does not know its participants.
"""

import json
import re
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.paging import read
from raftkv.client.recipes.rendezvous.round import PREFIX, RANKS, close_round, round_prefix
from raftkv.client.recipes.rendezvous.torchft_quorum import (
    CALL_BYTES,
    REPLICA,
    SUFFIX,
    Quorum,
    Replica,
    Waiting,
    next_quorum,
    read_member,
)
from raftkv.client.results import KeyValue
from raftkv.client.sansio.lease_schedule import AT_RISK_BEFORE_END
from raftkv.client.sansio.txn import ModRevision, Put, Range
from raftkv.errors import InvalidRequest, LeaseNotFound
from raftkv.wire.commands import prefix_range_end

STATE_PREFIX: Final = b"rdzv-state/"
TORCHRUN: Final = "torchrun"
INIT_METHOD: Final = "init_method"
TORCHFT: Final = "torchft"
STORE: Final = "store"
GONE: Final = "gone"
_KEYS_READ: Final = 200
_KEYS_PER_TXN: Final = 100
_AGENTS: Final = ".agents"
_MEETING: Final = ".meeting"
_ROUND_KEY: Final = re.compile(rb"rdzv/([^/]+)/([0-9]+)/(.*)", re.DOTALL)
_PART: Final = re.compile(r"(.+?)(?:\.agents|\.[0-9a-f]{16}(?:\.meeting)?)", re.DOTALL)
"""The name of a round that belongs to a run."""


class Participant(NamedTuple):
    """A node of a torchrun job, a replica of a torchft job, or a rank of another one."""

    rank: int | None
    """None: it has none yet."""
    name: str
    """Host and process id, or the id and the address of a replica; empty: unknown."""
    state: str
    """present, waiting, spare or missing."""


class RendezvousRun(NamedTuple):
    """One run and its current round."""

    run: str
    kind: str
    round: int
    """Of torchft: the number of the last quorum."""
    state: str
    """waiting, running, ended, closed, open (a store), or gone: no participant keeps it alive, so its keys are deleted
    soon.
    """
    size_min: int
    """How many participants it needs; 0: unknown."""
    size_max: int
    participants: list[Participant]
    cause: str = ""
    """Why the round began or is awaited, or who has closed the run. Of torchft: why replicas wait, and for whom."""
    keys: int = 0
    """The number of keys in a store."""

    @property
    def missing(self) -> list[Participant]:
        """The participants that the run waits for, or has lost."""
        return [one for one in self.participants if one.state == "missing"]


class TorchrunRecord(NamedTuple):
    """What the agents of a torchrun job write down for operators and for each other, beside torch's own state."""

    run: int
    """The revision at which the run started."""
    size_min: int = 0
    size_max: int = 0
    round: int = 0
    """The last round that became complete. The first is number 1."""
    torch_round: int = -1
    """Its number in torch's state."""
    nodes: tuple[str, ...] = ()
    """Its nodes by rank."""
    joined: tuple[str, ...] = ()
    left: tuple[str, ...] = ()
    cause: str = ""
    failed_on: str = ""
    """The node whose workers failed first since that round began."""
    is_running: bool = False
    """That round is still running."""
    present: tuple[str, ...] = ()
    waiting: tuple[str, ...] = ()
    spares: tuple[str, ...] = ()
    has_ended: bool = False
    closed_run: int = -1
    """The run that an operator has closed: this one, or the one before it under the same id."""
    closed_because: str = ""

    @property
    def is_closed(self) -> bool:
        return self.closed_run == self.run

    def pack(self, state: bytes) -> bytes:
        """The value of the run's key, with torch's pickled state."""
        return json.dumps(self._asdict()).encode() + b"\n" + state

    @classmethod
    def unpack(cls, value: bytes) -> "tuple[TorchrunRecord, bytes]":
        """The record, and torch's pickled state. States of version 0.1.0 have no record."""
        line, _, state = value.partition(b"\n")
        try:
            fields: dict[str, Any] = {
                name: tuple(field) if isinstance(field, list) else field
                for name, field in json.loads(line).items()
                if name in cls._fields  # a later version may have more
            }
            return cls(**fields), state
        except (ValueError, TypeError, AttributeError):
            return cls(0), value


async def list_runs(kv: ClientOperations, prefix: str = "", *, limit: int = 0, after: str = "") -> list[RendezvousRun]:
    """The runs whose ids start with `prefix`, in the order of their ids; `limit` 0: all.

    `after`: only ids after this one.
    """
    wanted = [one for one in await find_runs(kv, prefix) if one.run > after]
    return [await read_run(kv, one) for one in wanted[: limit or None]]


async def find_runs(kv: ClientOperations, prefix: str = "") -> "list[FoundRun]":
    """The runs whose ids start with `prefix`, in the order of their ids, without their details."""
    found = await _find(kv, _starting_with(STATE_PREFIX, prefix), _starting_with(PREFIX, _as_round(prefix)))
    return [one for one in found if one.run.startswith(prefix)]


async def show_run(kv: ClientOperations, run: str) -> list[RendezvousRun]:
    """The run with this id. It is a list, because one id can have several rounds, and runs of several kinds."""
    return [await read_run(kv, one) for one in await _find_run(kv, run)]


async def close_run(kv: ClientOperations, run: str, reason: str) -> bool:
    """End a run of any kind, and tell its participants the reason. Returns whether it existed.

    The agents of torchrun end their workers. Others get LockLost from their next call of the store.
    """
    closed = False
    for found in await _find_run(kv, run):
        if found.kind == TORCHRUN:
            closed |= await _close_torchrun(kv, run, reason)
        for prefix in found.rounds:
            closed |= await close_round(kv, prefix, reason)
    return closed


class FoundRun(NamedTuple):
    """A run, before its details are read."""

    run: str
    kind: str
    round: int
    rounds: list[bytes]
    """The prefixes of the rounds that end with it."""
    key: KeyValue
    """Its state if it is one of torchrun, otherwise any of its keys; without the value."""


class _RoundKeys(NamedTuple):
    """What the keys of a round tell."""

    prefix: bytes
    key: KeyValue
    """Any of them."""
    has_ranks: bool


Bounds = tuple[bytes, bytes]


async def _find_run(kv: ClientOperations, run: str) -> list[FoundRun]:
    state, name = STATE_PREFIX + run.encode(), PREFIX + _as_round(run).encode()
    found = await _find(kv, (state, state + b"\0"), (name + b".", name + b"0"))  # `.` and `/`, which follows it
    return [one for one in found if one.run == run]


async def _find(kv: ClientOperations, states: Bounds, rounds: Bounds) -> list[FoundRun]:
    """The runs in these ranges of keys, by id."""
    found: dict[tuple[str, str, int], FoundRun] = {}
    by_round: dict[str, str] = {}
    for key in (await kv.range(*states, keys_only=True)).kvs:
        run = key.key.removeprefix(STATE_PREFIX).decode("utf-8", "replace")
        found[run, TORCHRUN, 0] = FoundRun(run, TORCHRUN, 0, [], key)
        by_round[_as_round(run)] = run
    for (name, number), keys in (await _rounds(kv, rounds)).items():
        part = _PART.fullmatch(name)
        is_of_ranks = keys.has_ranks or name.endswith(_MEETING)
        if part is not None and part[1] in by_round and not is_of_ranks:
            if name.endswith(_AGENTS):  # the workers keep their store until the agents end them
                found[by_round[part[1]], TORCHRUN, 0].rounds.append(keys.prefix)
        elif name.endswith(SUFFIX):
            place = name.removesuffix(SUFFIX), TORCHFT, number
            found[place] = FoundRun(*place, [keys.prefix], keys.key)
        elif part is not None and is_of_ranks:
            place = part[1], INIT_METHOD, number
            found.setdefault(place, FoundRun(*place, [], keys.key)).rounds.append(keys.prefix)
        elif (name, INIT_METHOD, number) in found:
            found[name, INIT_METHOD, number].rounds.append(keys.prefix)
        else:
            found[name, STORE, number] = FoundRun(name, STORE, number, [keys.prefix], keys.key)
    return [found[key] for key in sorted(found)]


async def _rounds(kv: ClientOperations, bounds: Bounds) -> dict[tuple[str, int], _RoundKeys]:
    """The rounds of `kv.rendezvous` in a range of keys, by name and number, in the order of their keys.

    A store may have any number of keys, so those behind the first ones are left out.
    """
    first: dict[tuple[str, int], tuple[bytes, KeyValue]] = {}
    start, end = bounds
    more = True
    while more:
        (found,) = await read(kv, Range(start, end, keys_only=True, limit=_KEYS_READ, counted=False))
        for key in found.kvs:
            if key.key < start:
                continue  # of the same round as the one before
            start = key.key + b"\0"
            parts = _ROUND_KEY.fullmatch(key.key)
            if parts is not None:  # otherwise it is somebody else's key
                prefix = key.key[: parts.start(3)]
                first.setdefault((parts[1].decode("utf-8", "replace"), int(parts[2])), (prefix, key))
                start = prefix_range_end(prefix)
        more = found.more and start < end
    ranked = await _existing(kv, [prefix + RANKS for (name, _), (prefix, _) in first.items() if _PART.fullmatch(name)])
    return {place: _RoundKeys(prefix, key, prefix + RANKS in ranked) for place, (prefix, key) in first.items()}


async def _existing(kv: ClientOperations, keys: list[bytes]) -> set[bytes]:
    """Those of the keys that exist."""
    found: set[bytes] = set()
    for start in range(0, len(keys), _KEYS_PER_TXN):
        reads = [Range(key, keys_only=True) for key in keys[start : start + _KEYS_PER_TXN]]
        found |= {kv.key for result in await read(kv, *reads) for kv in result.kvs}
    return found


async def read_run(kv: ClientOperations, found: FoundRun) -> RendezvousRun:
    """The run with its current round."""
    if found.kind == TORCHRUN:
        return await _read_torchrun(kv, found)
    if found.kind == INIT_METHOD:
        with suppress(ValueError, TypeError, LookupError):  # keys of other programs may look like these
            return await _read_init_method(kv, found)
    if found.kind == TORCHFT:
        with suppress(ValueError, TypeError, LookupError, InvalidRequest):
            return await _read_torchft(kv, found)
    state = await _state(kv, found.key, "open")
    values = await kv.range(prefix=found.rounds[0] + b"k/", count_only=True)
    return RendezvousRun(found.run, STORE, found.round, state, 0, 0, [], keys=values.count)


async def _state(kv: ClientOperations, key: KeyValue, state: str) -> str:
    """`state`, or `gone` if no participant renews the lease of the key any more."""
    if not key.lease:
        return state
    try:
        lease = await kv.lease_ttl(key.lease)
    except LeaseNotFound:
        return GONE
    return state if lease.remaining > AT_RISK_BEFORE_END * lease.ttl else GONE


async def _read_torchrun(kv: ClientOperations, found: FoundRun) -> RendezvousRun:
    key = await kv.get_kv(found.key.key) or found.key
    record, _ = TorchrunRecord.unpack(key.value)
    state = await _state(kv, key, "running" if record.is_running else "waiting")
    cause = record.cause
    if not record.is_running:
        cause = f"workers failed on {record.failed_on}" if record.failed_on else ""
    return RendezvousRun(
        found.run,
        TORCHRUN,
        record.round + (not record.is_running),
        "closed" if record.is_closed else "ended" if record.has_ended else state,
        record.size_min,
        record.size_max,
        _nodes(record),
        record.closed_because if record.is_closed else cause,
    )


def _nodes(record: TorchrunRecord) -> list[Participant]:
    """The nodes of the last complete round, and those that wait for the next one."""
    here = record.present if record.is_running else ()
    nodes = [
        Participant(rank, name, "present" if name in here else "missing")
        for rank, name in enumerate(record.nodes)
        if name in here or name not in record.waiting
    ]
    nodes += [Participant(None, name, "waiting") for name in record.waiting]
    nodes += [Participant(None, name, "spare") for name in record.spares]
    unknown = 0 if record.is_running else record.size_min - len(nodes)
    return nodes + [Participant(None, "", "missing")] * unknown


async def _close_torchrun(kv: ClientOperations, run: str, reason: str) -> bool:
    """Mark the run as closed. Its agents find that in the next state that they read."""
    key = STATE_PREFIX + run.encode()
    while (found := await kv.get_kv(key)) is not None:
        record, state = TorchrunRecord.unpack(found.value)
        closed = record._replace(closed_run=record.run, closed_because=reason)
        put = Put(key, closed.pack(state), lease=found.lease)
        try:
            if (await kv.txn().if_(ModRevision(key) == found.mod_revision).then(put).commit()).succeeded:
                return True
        except LeaseNotFound:
            pass  # all agents have stopped, and the key is deleted
    return False


async def _read_init_method(kv: ClientOperations, found: FoundRun) -> RendezvousRun:
    """The ranks that are meeting, or those of the last run that has met."""
    attempt = await kv.get_kv(round_prefix(found.run, found.round) + b"k/attempt")
    if attempt is not None:
        meeting = round_prefix(f"{found.run}.{attempt.value.decode()}.meeting", found.round)
        keys = {key.key.removeprefix(meeting + b"k/"): key for key in await kv.get_prefix(meeting + b"k/")}
        if b"world_size" in keys and b"confirmed" not in keys:
            came = {int(name[5:]): key.value.decode() for name, key in keys.items() if name.startswith(b"rank/")}
            size = int(keys[b"world_size"].value)
            ranks = [
                Participant(rank, came.get(rank, "").partition(" ")[2], "waiting" if rank in came else "missing")
                for rank in range(size)
            ]
            state = await _state(kv, keys[b"world_size"], "waiting")
            return RendezvousRun(found.run, INIT_METHOD, found.round, state, size, size, ranks)
    met = [key for prefix in found.rounds if (key := await kv.get_kv(prefix + RANKS)) is not None]
    last = max(met, key=lambda key: key.create_revision, default=None)
    ranks = [] if last is None else [Participant(*row, "present") for row in enumerate(json.loads(last.value))]
    state = GONE if last is None else await _state(kv, last, "running")
    return RendezvousRun(found.run, INIT_METHOD, found.round, state, len(ranks), len(ranks), ranks)


async def _read_torchft(kv: ClientOperations, found: FoundRun) -> RendezvousRun:
    """The replicas of the last quorum, and all others that send heartbeats."""
    (prefix,) = found.rounds
    keys = {key.key.removeprefix(prefix): key for key in await kv.get_prefix(prefix)}
    options, last = Quorum.read({name: key.value for name, key in keys.items()})
    calls = {name.removeprefix(REPLICA).decode(): key.value for name, key in keys.items() if name.startswith(REPLICA)}
    names = [*sorted(last.calls), *sorted(calls.keys() - last.calls.keys())]
    replicas = []
    for rank, name in enumerate(names):
        state = "missing" if name not in calls else "waiting" if last.awaits(name, calls[name]) else "present"
        member = read_member((calls.get(name) or last.calls.get(name, b""))[CALL_BYTES:])
        shown = f"{name} at {member.address.removeprefix('http://')}" if member.address else name
        replicas.append(Participant(rank if name in last.calls else None, shown, state))
    replicas += [Participant(None, "", "missing")] * (options.min_replicas - len(replicas))
    following = next_quorum({name: Replica(call, 0) for name, call in calls.items()}, last, options, 0, 0)
    cause = ""
    if isinstance(following, Waiting) and following.reason:
        cause = f"{following.reason}; awaited: {', '.join(following.missing) or 'new replicas'}"
    is_running = any(one.state == "present" for one in replicas)
    state = await _state(kv, keys[b"life"], "running" if is_running else "waiting")
    size = options.min_replicas, len(replicas)
    return RendezvousRun(found.run, TORCHFT, last.number, state, *size, replicas, cause)


def _starting_with(start: bytes, prefix: str) -> Bounds:
    return start + prefix.encode(), prefix_range_end(start + prefix.encode())


def _as_round(run: str) -> str:
    """The id of a torchrun job in the names of its rounds, which have no slashes."""
    return run.replace("/", "_")
