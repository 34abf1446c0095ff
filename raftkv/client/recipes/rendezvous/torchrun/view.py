"""What an operator sees of a run of torchrun, and how it is closed."""

import json
from typing import Any, Final, NamedTuple

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.rendezvous.model import (
    TORCHRUN,
    FoundRun,
    Participant,
    RendezvousRun,
    state_by_lease,
)
from raftkv.client.sansio.txn import ModRevision, Put
from raftkv.errors import LeaseNotFound

STATE_PREFIX: Final = b"rdzv-state/"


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


async def read_torchrun(kv: ClientOperations, found: FoundRun) -> RendezvousRun:
    key = await kv.get_kv(found.key.key) or found.key
    record, _ = TorchrunRecord.unpack(key.value)
    state = await state_by_lease(kv, key, "running" if record.is_running else "waiting")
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


async def close_torchrun(kv: ClientOperations, run: str, reason: str) -> bool:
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
