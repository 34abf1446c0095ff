"""A founding member that starts with an empty data directory, because its volume is not mounted.

It runs no consensus core. As server/member/founding.py does, it collects what the other founders answer, and lets
`decide_founding` decide. Some member always has its data, so it must never found a cluster.
"""

from typing import TYPE_CHECKING

from raftkv.server.member import founding
from raftkv.server.member.founding import Action, Answer

if TYPE_CHECKING:
    from .machine import Machine

ASKING_US = 100_000


class EmptyVolume:
    def __init__(self, machine: "Machine") -> None:
        self._machine, self._world = machine, machine.world
        self.is_running = False
        self.action = Action.WAIT

    def start(self) -> None:
        if not self.is_running:
            self.is_running = True
            self._ask()

    def _ask(self) -> None:
        machine, world = self._machine, self._world
        if machine.empty_volume is not self:
            return
        others = [world.machines[node_id] for node_id, _, _ in world.founders() if node_id != machine.node_id]
        answers = {other.name: answer for other in others if (answer := self._answer_of(other))}
        self.action, _ = founding.decide_founding([other.name for other in others], answers)
        if self.action is Action.FOUND:
            world.checks.violate(
                f"{machine.name} founds an empty cluster beside the one with the data; answers: {answers}"
            )
        if self.action is Action.WAIT:  # one that wants to join waits for an operator, who mounts the volume instead
            world.after(ASKING_US, self._ask)

    def _answer_of(self, other: "Machine") -> Answer | None:
        network, own_id = self._world.network, self._machine.node_id
        if network.is_cut(own_id, other.node_id) or network.is_cut(other.node_id, own_id):
            return None
        if other.empty_volume is not None:
            return Answer.EMPTY if other.empty_volume.is_running else None
        if other.process is None or other.paused:
            return None
        return Answer.CLUSTER_EXISTS if other.process.storage.store.cluster_id else Answer.HAS_DATA
