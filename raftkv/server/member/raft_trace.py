"""The debug log of the consensus core's decisions (RaftConfig.trace), with member names instead of ids."""

import logging
from typing import Any, Callable, Final, Mapping

from raftkv.common.units import NO_NODE, NodeId

log = logging.getLogger("raftkv.raft")

MEMBERS: Final = frozenset({"peer", "leader", "vote", "voters"})


def log_decisions(member_names: Callable[[], Mapping[NodeId, str]]) -> Callable[..., None]:
    """Build the `trace` callback for the Raft core. `member_names` returns the known members' names by id."""

    def name_of(node_id: NodeId) -> str:
        return "none" if node_id == NO_NODE else member_names().get(node_id) or f"{node_id:x}"

    def trace(text: str, **values: Any) -> None:
        if not log.isEnabledFor(logging.DEBUG):
            return
        for key in MEMBERS & values.keys():
            ids = values[key]
            values[key] = name_of(ids) if isinstance(ids, int) else ", ".join(sorted(map(name_of, ids)))
        log.debug(text, values)

    return trace
