"""A run as an operator sees it, whatever its kind."""

from typing import Final, NamedTuple

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.results import KeyValue
from raftkv.client.sansio.lease_schedule import AT_RISK_BEFORE_END
from raftkv.errors import LeaseNotFound

TORCHRUN: Final = "torchrun"
INIT_METHOD: Final = "init_method"
TORCHFT: Final = "torchft"
STORE: Final = "store"
GONE: Final = "gone"


class Participant(NamedTuple):
    """A node of a torchrun job, a replica of a torchft job, or a rank of another one."""

    rank: int | None
    """None: it has none yet."""
    name: str
    """Host and process id, or the id and the address of a replica; empty: unknown."""
    state: str
    """present, waiting, spare, missing or finished; a node also stopping (its workers)."""


class RendezvousRun(NamedTuple):
    """One run and its current round."""

    run: str
    kind: str
    round: int
    """Of torchft: the number of the last quorum."""
    state: str
    """waiting, running, ended, failed, closed, open (a store), or gone: no participant keeps it alive."""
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


class FoundRun(NamedTuple):
    """A run, before its details are read."""

    run: str
    kind: str
    round: int
    rounds: list[bytes]
    """The prefixes of the rounds that end with it."""
    key: KeyValue
    """Its state if it is one of torchrun, otherwise any of its keys; without the value."""


async def state_by_lease(kv: ClientOperations, key: KeyValue, state: str) -> str:
    """`state`, or `gone` if no participant renews the lease of the key any more."""
    if not key.lease:
        return state
    try:
        lease = await kv.lease_ttl(key.lease)
    except LeaseNotFound:
        return GONE
    return state if lease.remaining > AT_RISK_BEFORE_END * lease.ttl else GONE
