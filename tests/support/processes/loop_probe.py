"""How long a member works without looking at its connections, in CPU time of its own: on a busy machine a clock would
measure the others.
"""

import threading
from pathlib import Path
from types import TracebackType

from raftkv.wire import protocol
from raftkv_jepsen.machines.node import Node

PAUSE_S = 0.05
ANSWER_DEADLINE_S = 60.0


class LoopProbe:
    """Pings a member from a thread. `waits_s`: the CPU time that its event loop has used until each answer."""

    def __init__(self, node: Node) -> None:
        self.waits_s: list[float] = []
        self._clock = Path(f"/proc/{node.daemon.pid}/schedstat")  # of the main thread, which runs the loop
        self._connection = node.connect(timeout_s=ANSWER_DEADLINE_S)
        self._ended = threading.Event()
        self._failure: Exception | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)

    @property
    def longest_s(self) -> float:
        return max(self.waits_s, default=0.0)

    def __enter__(self) -> "LoopProbe":
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._ended.set()
        self._thread.join()
        self._connection.close()
        if error is None and self._failure is not None:
            raise self._failure

    def _run(self) -> None:
        try:
            while not self._ended.wait(PAUSE_S):
                before_s = self._used_s()
                self._connection.call([protocol.PING])
                self.waits_s.append(self._used_s() - before_s)
        except Exception as failure:
            self._failure = failure

    def _used_s(self) -> float:
        return int(self._clock.read_text().split()[0]) / 1e9
