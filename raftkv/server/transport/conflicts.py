"""What connections to the peer port reveal about mistakes of operators: a second cluster, and a member that runs twice.

A second cluster begins when a backup is restored, a quorum is recovered, or emptied members found a cluster, at the
address of a member whose old cluster goes on: the others still connect to it.
A member runs twice when its data directory was copied: its two processes
displace each other's connection, again and again. They would also vote twice, so the one that came later is refused.
"""

import logging
from dataclasses import dataclass
from typing import Callable, Final

from raftkv.common.units import NodeId
from raftkv.server.transport.frames import Hello

logger = logging.getLogger("raftkv.transport.conflicts")

FOREIGN_SECONDS: Final = 30.0  # links connect again more often, and service managers start a process again sooner
# A process whose connection was displaced connects again within the longest backoff. One process alone needs longer to
# notice that a connection is broken (LinkSettings), also if it then comes from another address.
RETURN_SECONDS: Final = 2.0


TURNS_MAX: Final = 4
# A single process displaces its own connection only after a break in the network, and not so often.
TURNS_SECONDS: Final = 15.0


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a member connects from, and where it says that it listens for peers."""

    host: str
    peer_address: str

    def __str__(self) -> str:
        return f"{self.host} (peer address {self.peer_address or 'unknown'})"


class Conflicts:
    """Kept by the listener. `now` is in seconds, monotonic."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        # Set by the owner: what it knows about a member of a second cluster, for the end of the refusal.
        self.explain_foreign: Callable[[Hello], str] = lambda hello: ""
        self._foreign: dict[NodeId, tuple[float, Hello]] = {}
        self._displaced: dict[NodeId, tuple[Origin, float]] = {}
        self._copies: dict[NodeId, tuple[Origin, str]] = {}  # the process that is refused, and the reason
        self._turns: dict[NodeId, list[float]] = {}  # when it displaced an open connection from the same origin
        self._twins: dict[NodeId, tuple[str, float]] = {}  # members that run twice at one origin, and when it was seen
        self._refused_at: dict[NodeId, float] = {}  # when such a process was refused last

    def note_foreign(self, hello: Hello) -> None:
        """A member of another cluster with the same name has connected."""
        self._foreign[hello.node_id] = self._now(), hello

    def foreign_members(self) -> list[Hello]:
        """Members of other clusters that try to connect."""
        after = self._now() - FOREIGN_SECONDS
        self._foreign = {node_id: seen for node_id, seen in self._foreign.items() if seen[0] > after}
        return [hello for _, hello in self._foreign.values()]

    def copies(self) -> list[str]:
        """Members that run twice. A refused process ends, and does not count unless it is started again."""
        after = self._now() - FOREIGN_SECONDS
        refused = [reason for node_id, (_, reason) in self._copies.items() if self._refused_at[node_id] > after]
        self._twins = {node_id: seen for node_id, seen in self._twins.items() if seen[1] > after}
        return refused + [reason for reason, _ in self._twins.values()]

    def check_copy(self, hello: Hello, origin: Origin, connected: Origin | None) -> str | None:
        """The reason to refuse this connection of an accepted member; None to accept it.

        `connected`: the origin of its open connection. A member that has moved displaces that once; only two running
        processes do it in turns.
        """
        node_id = hello.node_id
        if connected == origin:
            self._note_turn(hello, origin)
        if connected is None or connected == origin:
            if connected is None and self._copies.get(node_id, (origin, ""))[0] == origin:
                self._copies.pop(node_id, None)  # the other process has ended
                self._displaced.pop(node_id, None)
            return None
        copy, reason = self._copies.get(node_id, (None, ""))
        if copy == origin:
            self._refused_at[node_id] = self._now()
            return reason
        displaced, displaced_at = self._displaced.get(node_id, (None, 0.0))
        if displaced == origin and self._now() - displaced_at < RETURN_SECONDS:
            reason = (
                f"member {hello.name!r} runs twice, at {origin} and at {connected}, "
                "with copies of one data directory: stop the second one and delete its copy"
            )
            self._copies[node_id], self._refused_at[node_id] = (connected, reason), self._now()
            logger.error("%s", reason)
        self._displaced[node_id] = connected, self._now()
        return None

    def _note_turn(self, hello: Hello, origin: Origin) -> None:
        """Two copies on one machine with one configuration have the same origin.

        So neither is refused, and both are reported.
        """
        now, node_id = self._now(), hello.node_id
        turns = [at for at in self._turns.get(node_id, ()) if now - at < TURNS_SECONDS] + [now]
        self._turns[node_id] = turns
        if len(turns) >= TURNS_MAX:
            reason = (
                f"member {hello.name!r} runs twice at {origin.host}, with copies of one data directory: "
                "stop the second one and delete its copy"
            )
            if node_id not in self._twins:
                logger.error("%s", reason)
            self._twins[node_id] = reason, now
