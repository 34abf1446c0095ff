"""The description of a run that `raftkv rendezvous` and the console show. It is the same for all kinds of runs."""

from typing import Final, NamedTuple

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.results import KeyValue
from raftkv.client.sansio.lease_schedule import AT_RISK_BEFORE_END
from raftkv.errors import LeaseNotFound

TORCHRUN: Final = "torchrun"
INIT_METHOD: Final = "init_method"
TORCHFT: Final = "torchft"
STORE: Final = "store"
GONE: Final = "gone"
UNSEEN_LISTED_MAX: Final = 4_096
"""At most so many participants that have never come are listed: a run can ask for any number, and members list them."""


class Participant(NamedTuple):
    """A node of a torchrun job, a replica of a torchft job, or a rank of a job that uses the init method.

    Attributes:
        rank: Its rank, or None if it has no rank yet.
        name: Its host and process id, or the id and the address of a replica. Empty if unknown.
        state: `present`, `waiting`, `spare`, `missing` or `finished`. A node can also be `stopping` its workers, or
            `leaving` after SIGTERM.
    """

    rank: int | None
    name: str
    state: str


def unseen(count: int) -> list[Participant]:
    """The entries for participants that a run still needs, and of which nothing is known."""
    return [Participant(None, "", "missing")] * min(count, UNSEEN_LISTED_MAX)


class RendezvousRun(NamedTuple):
    """One run and its current round.

    Attributes:
        run: The id of the run.
        kind: `torchrun`, `init_method`, `torchft` or `store`.
        round: The number of the round. For torchft, the number of the last quorum.
        state: `waiting`, `running`, `ended`, `failed`, `closed`, `open` (only a store), or `gone` if no participant
            keeps the run alive.
        size_min: The number of participants that the run needs, or 0 if unknown.
        size_max: The largest number of participants, or 0 if unknown.
        participants: The participants, including the missing ones. Of those that have never come, 4,096 at most.
        cause: Why the round began or is awaited, or who closed the run. For torchft, why replicas wait and for whom.
            With torchrun or a proxy, also the keys for which ranks have waited for 10 s, and the ranks yet to set them.
        keys: The number of keys, if the run is a store.
    """

    run: str
    kind: str
    round: int
    state: str
    size_min: int
    size_max: int
    participants: list[Participant]
    cause: str = ""
    keys: int = 0

    @property
    def missing(self) -> list[Participant]:
        """The participants that the run waits for, or has lost."""
        return [one for one in self.participants if one.state == "missing"]


class FoundRun(NamedTuple):
    """A run that a search of the keys has found. `read_run` reads its details."""

    run: str
    kind: str
    round: int
    rounds: list[bytes]
    """The key prefixes of the rounds that are closed together with this run."""
    key: KeyValue
    """For torchrun the key of the run's record, otherwise any key of the run. It was read without its value."""


async def state_by_lease(kv: ClientOperations, key: KeyValue, state: str) -> str:
    """`state`, or `gone` if no participant renews the lease of the key any more."""
    if not key.lease:
        return state
    try:
        lease = await kv.lease_ttl(key.lease)
    except LeaseNotFound:
        return GONE
    # Participants renew the lease well before this point, so less time left means that all of them have stopped.
    return state if lease.remaining > AT_RISK_BEFORE_END * lease.ttl else GONE
