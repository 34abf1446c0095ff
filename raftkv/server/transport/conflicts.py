"""Detects two operator mistakes from connections to the peer port: a second cluster, and a member that runs twice.

A second cluster arises when a restore, a forced recovery or a new bootstrap takes place at the address of a member
whose old cluster still runs. The old members keep connecting to that address.

A member runs twice when its data directory was copied. The two processes keep displacing each other's connection. They
could also vote twice, so the later process is refused.
"""

import logging
from dataclasses import dataclass
from typing import Callable, Final

from raftkv.common.units import NodeId
from raftkv.server.transport.frames import Hello

logger = logging.getLogger("raftkv.transport.conflicts")

# A second cluster, or a member that runs twice, is reported for this long after its last connection. If the mistake
# persists, the refused process connects again within this time.
FOREIGN_SECONDS: Final = 30.0
# A member's new connection displaces its old one. If the displaced connection's Origin (host and peer address) connects
# again within this time, two processes are running as that member. A second process always reconnects in time, because
# the longest backoff is shorter. A single process that changes its address is not mistaken for two: it needs longer
# than this to notice the broken connection and reconnect (LinkSettings).
RETURN_SECONDS: Final = 2.0


RECONNECTS_MAX: Final = 4
# If a member replaces its own open connection RECONNECTS_MAX times within this time, two processes on one host are
# assumed to run as that member. A single process replaces its connection only after a network failure, and less often.
RECONNECTS_SECONDS: Final = 15.0


@dataclass(frozen=True, slots=True)
class Origin:
    """The host that a member connects from, and the peer address that it advertises."""

    host: str
    peer_address: str

    def __str__(self) -> str:
        return f"{self.host} (peer address {self.peer_address or 'unknown'})"


class Conflicts:
    """The conflicts that the listener has seen. `now` returns monotonic seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        # The member sets this callback. It returns details about a peer from a second cluster, which are appended to
        # the refusal.
        self.explain_foreign: Callable[[Hello], str] = lambda hello: ""
        self._foreign: dict[NodeId, tuple[float, Hello]] = {}
        self._displaced: dict[NodeId, tuple[Origin, float]] = {}
        # For each member that runs twice: the Origin of the process that is refused, and the reason.
        self._copies: dict[NodeId, tuple[Origin, str]] = {}
        # The times at which each member replaced its open connection with a new one from the same origin.
        self._reconnects: dict[NodeId, list[float]] = {}
        # For each member whose two processes have the same Origin: the error message, and when the conflict was last
        # seen.
        self._twins: dict[NodeId, tuple[str, float]] = {}
        self._refused_at: dict[NodeId, float] = {}  # When each member's second process was last refused.

    def note_foreign(self, hello: Hello) -> None:
        """A member of another cluster with the same name has connected."""
        self._foreign[hello.node_id] = self._now(), hello

    def foreign_members(self) -> list[Hello]:
        """Members of other clusters that try to connect."""
        after = self._now() - FOREIGN_SECONDS
        self._foreign = {node_id: seen for node_id, seen in self._foreign.items() if seen[0] > after}
        return [hello for _, hello in self._foreign.values()]

    def copies(self) -> list[str]:
        """One message for each member that was seen running twice within the last FOREIGN_SECONDS."""
        after = self._now() - FOREIGN_SECONDS
        refused = [reason for node_id, (_, reason) in self._copies.items() if self._refused_at[node_id] > after]
        self._twins = {node_id: seen for node_id, seen in self._twins.items() if seen[1] > after}
        return refused + [reason for reason, _ in self._twins.values()]

    def check_copy(self, hello: Hello, origin: Origin, connected: Origin | None) -> str | None:
        """The reason to refuse this connection of an accepted member; None to accept it.

        `connected` is the origin of the member's open connection, if it has one. A new connection displaces the open
        one. That happens once if the member has moved, but repeatedly if it runs twice.
        """
        node_id = hello.node_id
        if connected == origin:
            self._note_reconnect(hello, origin)
        if connected is None or connected == origin:
            if connected is None and self._copies.get(node_id, (origin, ""))[0] == origin:
                # The member has no open connection, so at most one process still runs as it. Forget any conflict.
                self._copies.pop(node_id, None)
                self._displaced.pop(node_id, None)
            return None
        copy, reason = self._copies.get(node_id, (None, ""))
        if copy == origin:
            # This connection comes from the member's second process, which was detected earlier.
            self._refused_at[node_id] = self._now()
            return reason
        displaced, displaced_at = self._displaced.get(node_id, (None, 0.0))
        # The process whose connection was just displaced has reconnected, so the member runs twice. Accept this
        # process, and refuse the other one from now on.
        if displaced == origin and self._now() - displaced_at < RETURN_SECONDS:
            reason = (
                f"member {hello.name!r} runs twice, at {origin} and at {connected}, "
                "with copies of one data directory: stop the second one and delete its copy"
            )
            self._copies[node_id], self._refused_at[node_id] = (connected, reason), self._now()
            logger.error("%s", reason)
        self._displaced[node_id] = connected, self._now()
        return None

    def _note_reconnect(self, hello: Hello, origin: Origin) -> None:
        """Record that a member reconnected while its connection was still open.

        If that happens often, two processes run as this member, and an error is reported. Neither is refused: they have
        the same host and peer address, so they cannot be told apart.
        """
        now, node_id = self._now(), hello.node_id
        reconnects = [at for at in self._reconnects.get(node_id, ()) if now - at < RECONNECTS_SECONDS] + [now]
        self._reconnects[node_id] = reconnects
        if len(reconnects) >= RECONNECTS_MAX:
            reason = (
                f"member {hello.name!r} runs twice at {origin.host}, with copies of one data directory: "
                "stop the second one and delete its copy"
            )
            if node_id not in self._twins:
                logger.error("%s", reason)
            self._twins[node_id] = reason, now
