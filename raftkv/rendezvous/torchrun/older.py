"""The record of a run as versions up to 0.3.2 write and read it: a line of JSON, and torch's pickled state.

Their agents and today's cannot form one group. But they use the same key, so that each side notices the other, and
`raftkv rendezvous close` of either version closes the runs of both.
"""

import json
from typing import Any, Final, NamedTuple

from raftkv.rendezvous.model import Participant, unseen

PICKLE_START: Final = b"\x80"
"""The first byte of a pickle. Version 0.1.0 stores the pickled state without a line of JSON before it."""
CLOSED_STATE: Final = (
    b"ctorch.distributed.elastic.rendezvous.dynamic_rendezvous\n_RendezvousState\n(tR(dVclosed\nI01\nsb."
)
"""torch's state of a closed run, pickled. An older agent that finds it starts a run of its own."""
REFUSING_STATE: Final = (
    b"ca run of raftkv 0.3\n3 or later. Install that version on this node. If the run is over, `raftkv rendezvous "
    b"close` of that version frees its id. The run has a newer format\n."
)
"""A pickle with an unknown class. An older agent exits with an error that quotes its module and its name."""


class TorchrunRecord(NamedTuple):
    """The line of JSON with which the value of a run's key begins."""

    run: int
    """The revision at which the run started."""
    size_min: int = 0
    size_max: int = 0
    round: int = 0
    """The last round that became complete. The first is number 1."""
    torch_round: int = -1
    """The number of that round in torch's state."""
    nodes: tuple[str, ...] = ()
    """The nodes of that round, by rank."""
    joined: tuple[str, ...] = ()
    left: tuple[str, ...] = ()
    cause: str = ""
    failed_on: str = ""
    """The node whose workers failed first since that round began."""
    is_running: bool = False
    """Whether that round is still running."""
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


def participants(record: TorchrunRecord) -> list[Participant]:
    """The nodes of the last complete round, and those that wait for the next one."""
    here, waiting = set(record.present if record.is_running else ()), set(record.waiting)
    nodes = [
        Participant(rank, name, "present" if name in here else "missing")
        for rank, name in enumerate(record.nodes)
        if name in here or name not in waiting
    ]
    nodes += [Participant(None, name, "waiting") for name in record.waiting]
    nodes += [Participant(None, name, "spare") for name in record.spares]
    unknown = 0 if record.is_running else record.size_min - len(nodes)
    return nodes + unseen(unknown)
