"""`take` as a workload: clients put keys with unique names, and take them with the production code of client/take.py.

A session keeps only a few answers here, and some values are too large for it. At the end, each revision that removed
keys must be the result of exactly one call. Only a call whose outcome stayed unknown may have left it unreturned.
"""

from collections.abc import Coroutine, Generator
from dataclasses import dataclass, replace
from math import inf
from random import Random
from typing import TYPE_CHECKING, Any, Final

import raftkv
from raftkv.client import lanes
from raftkv.client.results import KeyValue
from raftkv.client.sansio import requests
from raftkv.client.sansio.retry import WRITE
from raftkv.client.take import AsyncTake
from raftkv.common.units import Revision
from raftkv.errors import AnswerDropped, DeadlineExceeded, RaftKVError
from raftkv.server.store.mvcc.records import DELETE_EVENT, POSITION_BYTES, key_of
from raftkv.wire.commands import Answer, Command

from .client import SimClient
from .ledger import Ledger

if TYPE_CHECKING:
    from .knobs import Knobs
    from .world import World

TAKERS: Final = 3
TASKS: Final = 6
"""Of each taker.

They do not wait for each other, as those of a real client do, so only the lane's session protects their answers.
"""
FIRST_PLACE: Final = 7000
THINK_US: Final = 150_000
BREAK_US: Final = 400_000
INBOX, MOVED = b"in/", b"moved/"
ANSWER_BYTES_MAX: Final = 400
LARGE_BYTES: Final = 450


def adapt(knobs: "Knobs", random: Random) -> None:
    """Most clusters have TAKE. On the others, clients take by transactions.

    Entries hold what so many callers ask for.
    """
    knobs.version = raftkv.__version__ if random.random() < 0.8 else "0.2.0"
    entry_bytes = max(knobs.limits.entry_bytes_max, 8_192)
    knobs.limits = replace(knobs.limits, session_answer_bytes_max=ANSWER_BYTES_MAX, entry_bytes_max=entry_bytes)


class SimTake(AsyncTake):
    """With the sizes of this world, and a number of attempts in place of a deadline on the real clock."""

    bytes_max = ANSWER_BYTES_MAX // 4
    _attempts_left = 5

    def _check_deadline(self) -> None:
        self._attempts_left -= 1
        if not self._attempts_left:
            raise DeadlineExceeded("other clients were faster each time", may_have_happened=False)


class Request:
    """What a coroutine awaits: `Taker._resume` sends it, and goes on with its answer."""

    def __init__(self, client: SimClient, command: Command, kind: int) -> None:
        self.client, self.command, self.kind = client, command, kind

    def __await__(self) -> Generator["Request", Answer, Answer]:
        return (yield self)


@dataclass(slots=True)
class Call:
    """One take. Without keys and error, it is still under way."""

    limit: int
    is_move: bool
    read_at: Revision = 0
    """The revision of its last read."""
    keys: list[KeyValue] | None = None
    error: RaftKVError | None = None

    def may_have_taken(self, revision: Revision, removed: list[KeyValue]) -> bool:
        """Whether it may have removed these keys without returning them."""
        if revision <= self.read_at or len(removed) > self.limit:
            return False
        if isinstance(self.error, AnswerDropped):  # the exception that docs/reference/client.md names
            return len(removed[0].value) >= LARGE_BYTES and removed[0].mod_revision > self.read_at
        return self.keys is None and (self.error is None or self.error.may_have_happened)


class Taker:
    """One client, with a lane for its takes."""

    def __init__(self, world: "World", number: int) -> None:
        place = FIRST_PLACE + 2 * number
        self.client = SimClient(world, place)
        self.completed = 0
        self.resting = False
        self.calls: list[Call] = []
        self._world = world
        self._random = world.stream(f"taker {place}")
        self._submit = lambda command, kind, _: Request(self.client, command, kind)
        self._number = 0

    def start(self) -> None:
        """The lane is made only now, because a bug is planted after its world was made."""
        world = self._world
        window = min(lanes.LANE_WINDOW, world.knobs.limits.session_window)
        self.lane_client = SimClient(world, self.client.place + 1, window=window)
        self.lane_client.directory = self.client.directory
        self._lane = lanes.AsyncLane(lambda command, kind, _: Request(self.lane_client, command, kind))
        for _ in range(TASKS):
            self._think()
        self._break_connections()

    def _break_connections(self) -> None:
        """Again and again while there are faults."""
        if self._world.now_us < self._world.knobs.chaos_us:
            self.lane_client.break_connections()
            self._world.after(int(self._random.expovariate(1 / BREAK_US)), self._break_connections)

    def _think(self) -> None:
        self._world.after(int(self._random.expovariate(1 / THINK_US)) + 1_000, self._next)

    def _next(self) -> None:
        if self.resting:
            return
        random = self._random
        if random.random() < 0.7:
            self._number += 1
            key = INBOX + b"%d.%d" % (self._number, self.client.place)
            value = b"." * (LARGE_BYTES if random.random() < 0.15 else random.randrange(90))
            self.client.submit(requests.put(key, value), WRITE, self._on_put)
            return
        call = Call(random.choice((1, 2, 5)), random.random() < 0.3)
        self.calls.append(call)
        command = requests.take((), INBOX, call.limit, MOVED if call.is_move else None)
        self._resume(call, SimTake(self._submit, self._lane, command, WRITE, inf, inf).run(reads_first=True))

    def _on_put(self, answer: Answer | None, error: RaftKVError | None) -> None:
        # Puts count as progress, too: a take by transaction can lose against a nearer client for ever.
        self.completed += answer is not None
        self._think()

    def _resume(
        self,
        call: Call,
        take: Coroutine[Request, Any, Any],
        answer: Answer | None = None,
        error: RaftKVError | None = None,
    ) -> None:
        """Let a take go on until its next request, or to its end."""
        try:
            request = take.send(answer) if error is None else take.throw(error)
        except StopIteration as done:
            call.keys = done.value
            self.completed += 1
        except RaftKVError as failure:
            call.error = failure
        else:

            def on_done(answer: Answer | None, error: RaftKVError | None) -> None:
                if answer is not None and request.kind != WRITE:
                    call.read_at = answer[1]
                self._resume(call, take, answer, error)

            request.client.submit(request.command, request.kind, on_done)
            return
        self._world.tell(f"taker {self.client.place}: {call.error or [pair.key for pair in call.keys or ()]!r}")
        self._think()


def takers(world: "World") -> list[Taker]:
    """Those of a world."""
    return [Taker(world, number) for number in range(TAKERS if world.knobs.takes else 0)]


def judge(world: "World", ledger: Ledger) -> None:
    """Each key that was removed from the inbox was returned exactly once."""
    unreturned = _removed(ledger)
    revisions = {pair.key: revision for revision, removed in unreturned.items() for pair in removed}
    calls = [call for taker in world.takers for call in taker.calls]
    for call in calls:
        if not call.keys:
            continue
        revision = revisions.get(INBOX + call.keys[0].key.partition(b"/")[2], 0)
        removed = unreturned.pop(revision, [])
        if call.is_move:
            removed = [KeyValue(*ledger.at(MOVED + pair.key[len(INBOX) :], revision)) for pair in removed]
        if call.keys != removed:
            world.checks.violate(f"a take has returned {call.keys}, but what it alone has removed is {removed}")
    # Calls that explain less come first, so that none is used up that a later revision needs.
    calls.sort(key=lambda call: (not isinstance(call.error, AnswerDropped), call.limit))
    unknown = [call for call in calls if call.keys is None]
    for revision, removed in unreturned.items():
        taker = next((call for call in unknown if call.may_have_taken(revision, removed)), None)
        if taker is None:
            world.checks.violate(f"{[pair.key for pair in removed]} were taken at {revision}, and returned to nobody")
        unknown.remove(taker)
    for call in unknown:
        if isinstance(call.error, AnswerDropped):
            world.checks.violate(f"the answer to a take that had read revision {call.read_at} was dropped")


def _removed(ledger: Ledger) -> dict[Revision, list[KeyValue]]:
    """The keys that have left the inbox, as they were before."""
    found: dict[Revision, list[KeyValue]] = {}
    for revision, records in ledger.events.items():
        for record in records:
            if record[POSITION_BYTES] == DELETE_EVENT and key_of(record).startswith(INBOX):
                found.setdefault(revision, []).append(KeyValue(*ledger.at(key_of(record), revision - 1)))
    return found
