"""The schedule of faults: pause, inject one or several, heal, wait for health, and repeat.

Everything is drawn from the seed.

Each kind is used once before any is repeated. After each healing the cluster must be ready and take writes within a
limit, which is checked too.
"""

import time
from collections import Counter
from typing import Final, Sequence

from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.history import Fault
from raftkv_jepsen.machines.waiting import wait_until
from raftkv_jepsen.nemesis.context import FaultType, FaultUnavailable, Injection, NemesisContext, NoFreeNode
from raftkv_jepsen.recorder import Recorder

REST_S: Final = (1.0, 3.0)
HOLD_S: Final = (1.5, 6.0)
LONG_HOLD_S: Final = (15.0, 25.0)
LONG_HOLD_SHARE: Final = 0.5
LOOK_S: Final = 0.25
READY_S: Final = 10.0  # for one answer of a member on a busy machine; the bound for its recovery is another one
TOGETHER: Final = (1, 1, 1, 2, 2, 3)
WRITES_AFTER: Final = 5
INJECTED_S: Final = 12.0
"""No fault is injected when less time than this is left."""


class Schedule:
    """Runs on the main thread until the time is over."""

    def __init__(
        self, context: NemesisContext, kinds: Sequence[FaultType], recorder: Recorder, *, recovery_s: float
    ) -> None:
        self._context = context
        self._kinds = list(kinds)
        self._recorder = recorder
        self._recovery_s = recovery_s
        self._deck: list[FaultType] = []
        self._on: list[tuple[FaultType, Injection, Fault]] = []
        self.skipped: dict[str, str] = {}
        self.recoveries_s: list[float] = []
        self.recovery = Verdict("recovery")
        for kind in self._kinds:
            reason = context.lacks.get(kind.group, "") or kind.unavailable(context)
            if kind.own and not context.is_raftkv:
                reason = "it uses raftkv's own files, command line or protocol"
            if reason:
                self.skipped[kind.name] = reason
        self._kinds = [kind for kind in self._kinds if kind.name not in self.skipped]
        self.used: set[FaultType] = set()

    def run(self, ends_s: float) -> None:
        """Runs until this reading of the monotonic clock; then everything is healed."""
        draw = self._context.draw
        while time.monotonic() < ends_s:
            left_s = ends_s - time.monotonic()
            self._hold(min(left_s, draw.uniform(*REST_S)))
            if not self._kinds or ends_s - time.monotonic() < INJECTED_S / 4:
                continue
            hold_s = self._inject_some(draw.choice(TOGETHER))
            self._hold(max(0.0, min(ends_s - time.monotonic(), draw.uniform(*hold_s))))
            self.heal()
            self.wait_healthy()

    def heal(self) -> None:
        """Heals all faults, in reverse order."""
        while self._on:
            kind, injection, fault = self._on.pop()
            try:
                injection.heal()
            except AssertionError as error:
                self.recovery.fail(f"{kind.name} ({injection.detail}) could not be healed: {error}")
            self._recorder.history.fault_ended(fault, self._recorder.now_ns())
        for node in self._context.nodes:
            self._context.start(node)
        self._context.busy.clear()

    def wait_healthy(self) -> None:
        """Waits until all members are ready and writes are acknowledged. Records a failure when that takes too long."""
        context, began_s = self._context, time.monotonic()
        wanted = context.writes_ok() + WRITES_AFTER

        obstacles: Counter[str] = Counter()

        def healthy() -> bool:
            context.record_crashes()
            if context.writes_ok() < wanted:
                obstacles["too few writes"] += 1
                return False
            for node in context.nodes:
                if not (node.running and node.is_ready(READY_S)):
                    obstacles[f"{node.name} is not ready"] += 1
                    return False
            return True

        def seen() -> object:
            now = {node.name: node.http_get("/readyz") if node.running else "ended" for node in context.nodes}
            return now, dict(obstacles)

        try:
            wait_until(healthy, "health", deadline_s=self._recovery_s, seen=seen, interval_s=0.1)
        except AssertionError as error:
            self.recovery.fail(f"not healthy within the bound after healing: {error}")
            context.say(f"NOT HEALTHY: {error}")
        self.recoveries_s.append(time.monotonic() - began_s)
        slowest_s = max(self.recoveries_s)
        self.recovery.detail = f"{len(self.recoveries_s)} healings, at most {slowest_s:.1f} s to health"

    def _inject_some(self, count: int) -> tuple[float, float]:
        """Injects up to `count` faults, and returns the range of seconds for which to hold them."""
        for number in range(count):
            self._inject_one()
            if not self._on or self._on[-1][0].alone:
                break
            # Other faults stay short: a long outage leaves the checkers too many operations with unknown outcomes.
            if number == 0 and self._on[0][0].may_last and self._context.draw.random() < LONG_HOLD_SHARE:
                return LONG_HOLD_S
        return HOLD_S

    def _inject_one(self) -> None:
        context, history = self._context, self._recorder.history
        if not self._deck:
            self._deck = list(self._kinds)
            context.draw.shuffle(self._deck)
        for position in range(len(self._deck) - 1, -1, -1):
            kind = self._deck[position]
            if kind.alone and self._on:
                continue
            began_ns = self._recorder.now_ns()
            try:
                injection = kind.inject(context)
            except NoFreeNode:
                continue
            except FaultUnavailable as error:
                del self._deck[position]
                self.skipped[kind.name] = str(error)
                self._kinds = [other for other in self._kinds if other is not kind]
                context.say(f"skipping {kind.name}: {error}")
                return
            except AssertionError as error:
                self.recovery.fail(f"{kind.name} could not be carried out: {error}")
                injection = Injection(f"given up: {str(error)[:200]}", lambda: None)
            del self._deck[position]
            self.used.add(kind)
            if kind.begins_late:
                began_ns = self._recorder.now_ns()
            self._on.append((kind, injection, history.fault_began(kind.name, injection.detail, began_ns)))
            context.say(f"{kind.name}: {injection.detail}")
            return

    def _hold(self, seconds: float) -> None:
        ends_s = time.monotonic() + seconds
        while (left_s := ends_s - time.monotonic()) > 0:
            time.sleep(min(LOOK_S, left_s))
            self._context.record_crashes()
