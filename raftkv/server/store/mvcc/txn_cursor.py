"""Executes a read-only transaction (READ_TXN) in steps.

It is not in transactions.py, because that module is compiled. The store holds weak references to cursors, and compiled
classes do not support them.
"""

from raftkv.server.store.answer_size import AnswerSize
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.transactions import read_txn
from raftkv.wire.commands import Answer, Command


class TxnCursor:
    """One validated READ_TXN in progress. Call `step` until it returns True, then `answer()`.

    It reads at the revision at which it started. `step` raises FutureRevision, Compacted or RequestTooLarge.
    """

    def __init__(self, mvcc: Mvcc, command: Command, reply_bytes_max: int, answer_bytes_max: int) -> None:
        self._command = command
        self._reply_bytes_max = reply_bytes_max
        self.size = AnswerSize(answer_bytes_max)  # The size of the responses that are built so far.
        self._answer: Answer | None = None
        self.switch_store(mvcc)

    def switch_store(self, mvcc: Mvcc) -> None:
        """Restart the transaction in `mvcc`, which replaces the member's store and has the same contents."""
        self._mvcc = mvcc
        self.size.restart(self.size.bytes_max, 0)
        self._steps = read_txn(mvcc, self._command, self._reply_bytes_max, self.size, mvcc.revision)

    def step(self) -> bool:
        """Continue for a few milliseconds. Returns True when the answer is complete."""
        self._mvcc.begin_step()
        try:
            next(self._steps)
        except StopIteration as end:
            self._answer = end.value
            return True
        return False

    def answer(self) -> Answer:
        """The answer, once `step` has returned True."""
        assert self._answer is not None, "the transaction is complete"
        return self._answer
