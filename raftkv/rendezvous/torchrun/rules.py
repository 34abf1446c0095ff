"""When a round begins and stops, and when a run finishes or fails: functions of the record and the keys of the nodes.

A round begins only when every node that can be reached has stopped its earlier workers. So two groups train at the same
time only while one of them is cut off from the cluster.
"""

import os
from collections import Counter
from typing import Final, Iterable, NamedTuple

from raftkv.rendezvous.torchrun.node import Node, State, address_of
from raftkv.rendezvous.torchrun.records import ENDED, FAILED, RUNNING, WAITING, Run, listed

# The coordinator's note is stored as text, which agents of all releases read. So these labels are a part of its format.
_LEAVING_LABEL: Final = "leaving, and perhaps still saving: "
_STOPPING_LABEL: Final = "not known to have stopped their workers: "


class Note(NamedTuple):
    """Whom a run waits for, as its coordinator reports it. Nodes that leave or stop extend the wait of the others."""

    text: str = ""
    has_leaving_nodes: bool = False
    has_stopping_nodes: bool = False


def read_note(text: str) -> Note:
    """Decode the result of `awaited`."""
    return Note(text, _LEAVING_LABEL in text, _STOPPING_LABEL in text)


class Census:
    """The nodes of a run, grouped by state. `nodes` must be in the order of their arrival."""

    def __init__(self, run: Run, nodes: Iterable[Node]) -> None:
        self.ranked = frozenset(run.ids)
        self.lost = dict(zip(run.ids, run.names, strict=True))
        """The nodes of the last round that have no key: their names, by id."""
        self.by_state: dict[State, list[Node]] = {state: [] for state in State}
        for node in nodes:
            has_rank, state = self.lost.pop(node.id, None) is not None, node.state
            if state == State.WAITING and has_rank and node.round < run.round:
                state = State.TRAINING  # a node does not write its key when it starts its workers
            if has_rank or state not in (State.FINISHED, State.GAVE_UP):  # those two count only for their own round
                self.by_state[state].append(node)
        self.waiting, self.training = self.by_state[State.WAITING], self.by_state[State.TRAINING]
        self.leaving, self.finished = self.by_state[State.LEAVING], self.by_state[State.FINISHED]
        self.gave_up = self.by_state[State.GAVE_UP]

    @property
    def keeps_all_places(self) -> bool:
        """Whether each node of the last round trains or has finished, so that no place is about to become free."""
        return sum(node.id in self.ranked for node in self.training + self.finished) == len(self.ranked)

    def returned(self) -> set[str]:
        """Return the ids of the nodes that are lost or gave up, and at whose address a new agent waits.

        A host can have several nodes, so each new agent counts for one of them.
        """
        arrivals = Counter(node.address for node in self.waiting if node.id not in self.ranked)
        found = set()
        for node_id, name in self.gone.items():
            if arrivals[address_of(name)]:
                arrivals[address_of(name)] -= 1
                found.add(node_id)
        return found

    @property
    def gone(self) -> dict[str, str]:
        """The nodes of the last round that are lost or gave up: their names, by id."""
        return self.lost | {node.id: node.name for node in self.gave_up}


def following(run: Run, census: Census, *, is_last_call_over: bool) -> Run:
    """Return the record that follows `run`, or `run` itself if nothing changes. The run must still be active."""
    if census.finished and len(census.finished) == len(run.ids):
        return run._replace(state=ENDED, cause="all nodes have finished")
    if any(node.id not in run.gave_up for node in census.gave_up):
        return _after_giving_up(run, census)
    # The size is that of the first node. It changes when only nodes with another `--nnodes` want to train.
    sizes = [node.size or (run.size_min, run.size_max) for node in census.training + census.waiting]
    if sizes and (run.size_min, run.size_max) not in sizes:
        return run._replace(size_min=sizes[0][0], size_max=sizes[0][1])
    if run.state == RUNNING:
        return _while_running(run, census)
    is_complete = len(census.waiting) >= (run.size_min if is_last_call_over else run.size_max)
    return _next_round(run, census) if is_complete and not (census.training or census.leaving) else run


def _after_giving_up(run: Run, census: Census) -> Run:
    """Continue without the nodes that gave up if enough restartable nodes remain. Otherwise fail the run."""
    names = listed(node.name for node in census.gave_up)
    cause = f"workers failed on {names}, and are not restarted"
    if sum(node.is_restartable for node in census.waiting + census.training + census.leaving) < run.size_min:
        return run._replace(state=FAILED, cause=cause)
    gave_up = tuple({*run.gave_up, *(node.id for node in census.gave_up)})
    return run._replace(state=WAITING, cause=cause, gave_up=gave_up)


def _while_running(run: Run, census: Census) -> Run:
    """Stop the running round if a node has stopped its workers or is lost, or if a new node can be added.

    The round goes on beside a leaving node, because all ranks may take part in saving the checkpoint.
    """
    stopped = [node for node in census.waiting if node.id in census.ranked]
    if failed_on := next((node.name for node in stopped if node.has_failed), ""):
        return run._replace(state=WAITING, cause=f"workers failed on {failed_on}", failed_on=failed_on)
    if stopped:
        return run._replace(state=WAITING, cause=f"a new round was asked for by {listed(n.name for n in stopped)}")
    if census.lost:
        return run._replace(state=WAITING, cause="nodes left or failed")
    # Once a node has finished, a restart for more nodes would only repeat the end of the job.
    if census.waiting and len(run.ids) < run.size_max and not (census.finished or census.leaving):
        return run._replace(state=WAITING, cause="nodes joined")
    return run


def _next_round(run: Run, census: Census) -> Run:
    """Begin the next round.

    If there are too many nodes, those of the last round keep their places. Ranks follow the order of the addresses. In
    both choices, a node that wants rank 0 comes first.
    """
    by_claim = sorted(census.waiting, key=lambda node: (not node.wants_rank_0, node.id not in census.ranked))
    nodes = sorted(by_claim[: run.size_max], key=lambda node: (not node.wants_rank_0, node.address, node.pid, node.id))
    ids = {node.id for node in nodes}
    joined = [node.name for node in nodes if node.id not in census.ranked]
    left = [name for node_id, name in zip(run.ids, run.names, strict=True) if node_id not in ids]
    causes = [text for text, some in (("nodes joined", joined), ("nodes left or failed", left)) if some]
    return run._replace(
        state=RUNNING,
        cause=(" and ".join(causes) or run.cause) if run.ids else "the run started",
        # After a restore of the cluster, the nodes know of later rounds than the record does.
        round=max(run.round, *(node.round for node in census.waiting)) + 1,
        round_name=os.urandom(8).hex(),
        ids=tuple(node.id for node in nodes),
        names=tuple(node.name for node in nodes),
        joined=listed(joined),
        left=listed(left),
        has_chosen_rank_0=nodes[0].wants_rank_0,
        lost_after_s=max(node.lost_after_s for node in nodes),
        stop_s=max(node.stop_s for node in nodes),
        failed_on="",
        gave_up=(),
        has_vanished_nodes=False,
        has_lost_nodes=run.has_lost_nodes or bool(census.lost),
        mixed_scripts=_mixed_scripts(nodes),
    )


def _mixed_scripts(nodes: list[Node]) -> str:
    """Describe which nodes run which script. Empty unless the scripts are known to differ."""
    names: dict[str, list[str]] = {}
    for node in nodes:
        if node.script:
            names.setdefault(node.script, []).append(node.name)
    return listed(f"{script} on [{listed(names[script])}]" for script in names) if len(names) > 1 else ""


def awaited(run: Run, census: Census) -> str:
    """Describe whom the run waits for, for the logs of the nodes. Empty while all nodes of a round train."""
    leaving = [_LEAVING_LABEL + listed(node.name for node in census.leaving)] if census.leaving else []
    training = listed(node.name for node in census.training)
    if run.state == RUNNING:
        return "; ".join(leaving + ([f"still working: {training}"] if census.finished and census.training else []))
    size = str(run.size_min) if run.size_min == run.size_max else f"{run.size_min} to {run.size_max}"
    parts = [f"{len(census.waiting)} of {size} nodes have come: {listed(n.name for n in census.waiting)}", *leaving]
    if census.training:
        parts.append(_STOPPING_LABEL + training)
    returned = census.returned()
    gone = [name for node_id, name in census.gone.items() if node_id not in returned]
    lacking = run.size_min - len(census.waiting) - len(census.training)
    if lacking > 0:
        parts.append(f"missing: {lacking}")
    if census.finished:
        parts.append(f"finished in round {run.round}: {listed(node.name for node in census.finished)}")
    if gone:
        parts.append(f"gone since round {run.round}: {listed(gone)}")
    if lacking <= 0 and not (census.training or census.leaving):
        parts.append("the round begins after last_call_timeout, or once it has the maximum number of nodes")
    return "; ".join(parts)
