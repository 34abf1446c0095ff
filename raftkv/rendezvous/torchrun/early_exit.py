"""A finished node that exits before its run is over: when it may, who replaces it, and how its next torchrun waits.

The node leaves a key under its address. By that key, the second command of `torchrun train && torchrun evaluate` is
told apart from a spare, and from the replacement of a node that was killed. That command writes nothing while it waits,
so no coordinator of any version can give it a place among the workers of the first command.
"""

import asyncio
from typing import Callable, Final

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import PAUSE_S, is_temporary
from raftkv.client.recipes.base.paging import pages
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.sansio.txn import Get, Put
from raftkv.errors import Compacted, LeaseNotFound, NoSpace, RaftKVError
from raftkv.rendezvous.torchrun.node import Node, State, unpack_node
from raftkv.rendezvous.torchrun.record_copy import RecordCopy
from raftkv.rendezvous.torchrun.records import EXPIRY_S, RUNNING, Run, RunKeys
from raftkv.rendezvous.torchrun.rules import Census
from raftkv.rendezvous.torchrun.settings import Settings
from raftkv.rendezvous.torchrun.tasks import Changes, first_of
from raftkv.rendezvous.torchrun.view import read_census

POLL_EVERY_S: Final = 10.0
"""How often the next torchrun checks that the run still has agents. A watch reports the end of the run at once."""


async def is_needed(kv: ClientOperations, run: Run, census: Census, node: Node) -> bool:
    """Whether a working node may restart its workers, and would then have too few nodes without this finished one."""
    working = [other for other in census.training if other.id in census.ranked]
    if not any(other.is_restartable and not other.has_used_all_restarts for other in working):
        return False
    # All finished nodes decide at about the same time, so each relies only on those of lower ranks. Waiting nodes do
    # not count, because they may belong to another job.
    lower = frozenset(run.ids[: run.ids.index(node.id)])
    staying = [other for other in census.finished if other.id in lower and other.stay_s_max >= node.stay_s_max]
    lacking = run.size_min - len(working)
    while 0 < lacking <= len(staying):
        lacking -= await _is_present(kv, staying.pop())
    return lacking > 0


async def _is_present(kv: ClientOperations, finished: Node) -> bool:
    """Whether the agent of a finished node runs, and was not told to exit. Its key outlives it, but not its lease."""
    if finished.is_preempted:
        return False
    try:
        await kv.lease_ttl(int(finished.id, 16))
    except LeaseNotFound:
        return False
    return True


async def find_replaced(kv: ClientOperations, keys: RunKeys, run: Run, census: Census, node: Node) -> Node | None:
    """Find a finished node that was preempted or lost, and whose place this waiting node can take.

    A replacement exits with 0 without any work if the run succeeds. So it must have the same script and arguments, and
    a node that has exited by itself has no replacement.
    """
    taken = {other.replaces for other in census.waiting}
    for other in census.finished:
        is_same = bool(node.command_digest) and other.command_digest == node.command_digest
        if not is_same or other.id in taken or await _is_present(kv, other):
            continue
        if other.is_preempted or await kv.get_kv(keys.exited(run.generation, other.address)) is None:
            return other
    return None


async def record_exit(record: RecordCopy, run: Run, node: Node) -> bool:
    """Write that this node exits with 0. Returns False if the record has changed, so that it has to decide again."""
    key = record.keys.exited(run.generation, node.address)
    try:
        return await record.write(Put(key, node.pack(), lease=run.generation), Get(key), ends_work=True) is not None
    except NoSpace:
        return True  # a full cluster must not turn a success into a failure


class NextCommand:
    """Keeps a new agent out of the run that an earlier torchrun at its address has finished and left."""

    def __init__(self, kv: ClientOperations, settings: Settings, record: RecordCopy, changes: Changes) -> None:
        self.follows = 0
        """The generation that the earlier torchrun has left, or 0."""
        self._kv = kv
        self._settings = settings
        self._record = record
        self._changes = changes
        self._settled: Deadline | None = None
        """When the keys of agents that were killed before this one started have expired."""
        self._is_certain = False
        """Whether the run was seen to go on after that. Until then, the whole job may have been started again."""

    async def wait(self, node: Node, report: Callable[[bool], None], every_s: float) -> bool:
        """Wait until the run is over or `node`, the new one, may join it.

        `report` receives whether a round is running: when the wait begins, when that changes, and every `every_s`.
        Returns False if no round was seen running for `join_timeout`. Raises RaftKVError.
        """
        deadline, next_report, was_running = Deadline(self._settings.join_s), Deadline(0), False
        while (run := self._record.run) is not None and run.ids and self._record.end is None:
            try:
                if not (self._is_certain or await self._has_earlier_agents(run, node)):
                    break
                is_running = False
                if await self._kv.get_kv(self._record.keys.coordinator(run.generation)) is None:
                    if len((await read_census(self._kv, self._record.keys, run)).finished) == len(run.ids):
                        break  # no agent is left to record the success, so this one does
                elif run.state == RUNNING:
                    is_running = True
                    deadline = Deadline(self._settings.join_s + run.stop_s + POLL_EVERY_S)
                if deadline.has_passed:
                    return False
                if next_report.has_passed or is_running != was_running:
                    report(is_running)
                    next_report, was_running = Deadline(every_s), is_running
                is_over = self._changes.until(lambda: self._record.end is not None)
                await first_of(is_over, self._record.follow(), asyncio.sleep(POLL_EVERY_S))
            except RaftKVError as error:
                if deadline.has_passed or not (is_temporary(error) or isinstance(error, Compacted)):
                    raise
                await asyncio.sleep(PAUSE_S)
        return True

    async def _has_earlier_agents(self, run: Run, new: Node) -> bool:
        """Whether a node at this address has exited with 0, and agents that it left behind have not finished."""
        keys = self._record.keys
        exited = await self._kv.get_kv(keys.exited(run.generation, self._settings.address))
        if exited is None:
            # The run may have succeeded since this agent read the record, which deletes the key.
            await self._record.refresh()
            if self._record.end is not None:
                self.follows = run.generation
            return False
        earlier = unpack_node(exited.value)
        # A node that got no answer to its write may have stayed, and joined a later round.
        if earlier is None or (earlier.round != run.round and earlier.id in run.ids):
            return False
        if earlier.is_preempted and earlier.command_digest == new.command_digest:
            return False  # this is its replacement, and not its next command
        is_same_round, ranked = earlier.round == run.round, frozenset(run.ids)
        states = {
            node.state
            async for part in pages(self._kv, keys.nodes(run.generation))
            for entry in part
            if is_same_round or entry.create_revision < exited.mod_revision
            if (node := unpack_node(entry.value)) and node.id in ranked and node.state != State.FINISHED
        }
        if states or is_same_round:
            self.follows = run.generation
        self._settled = self._settled or Deadline(run.lost_after_s + EXPIRY_S)
        self._is_certain = self._settled.has_passed and bool(states - {State.LEAVING})
        return bool(states)
