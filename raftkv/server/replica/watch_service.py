"""Watches and waits of a member's clients. A wait is a request that is answered once a condition holds.

A watch or a wait starts after a read barrier: a linearizable read that shows that this member has applied everything
that was acknowledged before. The store delivers the events (store/watch/delivery.py).

A member that cannot confirm reads cancels all its watches and waits with an error, so that clients continue on another
member. To notice this it repeats the barrier while there are watches, because a member that falls behind would
otherwise just stay silent.
"""

from collections import deque
from typing import Any, Callable, Final, NamedTuple, Protocol, Sequence

from raftkv.common.limits import Limits
from raftkv.common.units import Milliseconds, Revision
from raftkv.errors import DeadlineExceeded, Overloaded, RaftKVError
from raftkv.server.replica.groups import SINK_READY, Group
from raftkv.server.store.tally import is_over_share, share_text
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.wire import builders
from raftkv.wire.commands import FAILED, Answer, error_of, failure
from raftkv.wire.identity import ANONYMOUS, MEMBER, Caller

BARRIER = builders.get(b"\0")
OPENINGS_PER_STEP = 128
BARRIER_TIMEOUT_MS: Final = 5_000  # If the barrier (a linearizable read) takes longer, this member cancels its watches.
BARRIER_INTERVAL_MS: Final = 5_000


class Batch(Protocol):
    """Events delivered together, shared by all watchers of the same range.

    Handlers cache their encoded form in `encoded`.
    """

    more: bool
    """True if the next batch has more events of this batch's last revision."""
    live: bool
    """True for new events, False for events that were read from history."""
    revision: Revision
    encoded: dict[str, Any]

    def items(self) -> list[list[Any]]:
        """[kind, key-value, previous key-value or None] per event, as in wire/control_layouts.py."""
        ...


class WatchSink(Protocol):
    """Receives the watch events for one connection (see store/watch/delivery.py).

    `tag` is the id by which the protocol handler identifies a watch.
    """

    @property
    def takes_events(self) -> bool: ...

    def on_events(self, tag: int, batch: Batch) -> None: ...

    def on_progress(self, tag: int, revision: Revision) -> None: ...

    def on_canceled(self, tag: int, error: RaftKVError) -> None: ...

    def on_created(self, tag: int, watcher: Any, revision: Revision) -> None:
        """The watch has started. Its events start at `revision` + 1, unless it asked for an earlier revision."""
        ...


class WatchService:
    """Starts and cancels the watches and the waits (requests that wait for a condition) of one member's clients."""

    def __init__(
        self,
        hub: WatchHub,
        submit_reads: Callable[[Group], None],
        deadline: Callable[[Milliseconds], Milliseconds],
        limits: Limits,
        schedule: Callable[[], None],
    ) -> None:
        """`schedule` is a callback that asks the main loop to call this object's `step` soon."""
        self._hub = hub
        self._deadline = deadline
        self._schedule = schedule
        self._next_openings: list[_Opening] = []  # These watches and waits start after the next linearizable read.
        self._is_barrier_pending = False
        # True unless a client's deadline has shortened the timeout of the pending linearizable read. Only a read that
        # times out after the full BARRIER_TIMEOUT_MS shows that this member is behind the others.
        self._has_full_timeout = False
        self._next_barrier_ms: Milliseconds = 0
        # Watches and waits that may start, because a linearizable read has shown that this member is up to date. Each
        # call of `step` starts a limited number of them.
        self.openings: deque[_Opening] = deque()
        self._submit_reads = submit_reads
        self._waits_max = limits.waits_max

    def open(
        self,
        command: Sequence[Any],
        sink: WatchSink,
        tag: int,
        deadline_ms: Milliseconds,
        caller: Caller = ANONYMOUS,
    ) -> None:
        """Start a watch.

        The sink gets `on_created`, and later `on_canceled` if it is cancelled. A refused watch gets only `on_canceled`.
        """

        def begin() -> None:
            try:
                watcher, revision = self._hub.create(command, sink, tag, *caller)
            except RaftKVError as error:
                sink.on_canceled(tag, error)
            else:
                sink.on_created(tag, watcher, revision)

        self._after_barrier(begin, lambda error: sink.on_canceled(tag, error), deadline_ms)

    def close(self, watcher: Any) -> None:
        """Cancel a watch. Its sink gets no further calls."""
        self._hub.cancel(watcher)
        self._schedule()  # A progress request may have been waiting only for this watch to catch up.

    def wait(
        self, command: Sequence[Any], done: "Waiter", deadline_ms: Milliseconds, caller: Caller = ANONYMOUS
    ) -> None:
        """Answer `done` once the condition in `command` holds, or at the deadline. The check is linearizable."""

        def begin() -> None:
            if done.is_cancelled:
                return
            if len(self._hub.waits) >= self._waits_max:
                done.answer(
                    failure(
                        Overloaded(
                            f"this member has reached its limit of {self._waits_max} waits (waits_max): "
                            "use another member"
                        )
                    )
                )
                return
            own = self._hub.waits.by_user.of(caller.user)
            if is_over_share(own, self._waits_max - len(self._hub.waits)):
                text = share_text(f"user {caller.user!r}", own, "waits on this member", "waits_max", self._waits_max)
                refusal = Overloaded(f"{text}: end some, or use another member", details={"user": caller.user})
                done.answer(failure(refusal))
                return
            try:
                done.wait = self._hub.waits.add(command, done.answer, deadline_ms, *caller)
            except RaftKVError as error:
                done.answer(failure(error))

        self._after_barrier(begin, lambda error: done.answer(failure(error)), deadline_ms)

    def cancel_wait(self, waiter: "Waiter") -> None:
        """Forget a request that waits for a condition, because its connection has closed."""
        waiter.is_cancelled = True
        if waiter.wait is not None:
            self._hub.waits.remove(waiter.wait)

    def request_progress(self, sink: WatchSink, done: Callable[[Revision], None]) -> None:
        """Call `done` with a revision once all watches of the sink have received everything up to it."""
        self._hub.request_progress(sink, done)
        self._schedule()

    def remove_sink(self, sink: WatchSink) -> None:
        """Cancel all watches of the sink, because its connection has closed."""
        self._hub.forget(sink)

    def step(self) -> None:
        """Start watches and waits whose barrier read has succeeded, and deliver events. Once per loop iteration."""
        waits = self._hub.waits
        waits.step()
        if self.openings:
            for _ in range(min(OPENINGS_PER_STEP, len(self.openings))):
                self.openings.popleft().begin()
                if waits.is_step_over:
                    break
            waits.forget_answer()
        self._hub.step()
        if self.openings or self._hub.has_backlog:
            self._schedule()

    def tick(self, now_ms: Milliseconds) -> None:
        """Send progress notifications, expire waits, and periodically check by a read that this member keeps up."""
        self._hub.tick(now_ms)
        if len(self._hub.waits):
            self._hub.waits.expire(now_ms)
        if now_ms >= self._next_barrier_ms and not self._is_barrier_pending and self._hub.is_active:
            self._start_barrier()

    def end_all(self, error: RaftKVError) -> None:
        """Cancel all watches and waits with `error`: clients have to continue on another member."""
        openings, self.openings = self.openings, deque()
        for opening in openings:
            opening.refuse(error)
        self._hub.cancel_all(error)
        self._hub.waits.fail_all(error)

    # Only one barrier (a linearizable read) runs at a time. Watches and waits that arrive meanwhile share the next one.

    def _after_barrier(
        self, begin: Callable[[], None], refuse: Callable[[RaftKVError], None], deadline_ms: Milliseconds
    ) -> None:
        self._next_openings.append(_Opening(begin, refuse, deadline_ms))
        if not self._is_barrier_pending:
            self._start_barrier()

    def _start_barrier(self) -> None:
        openings, self._next_openings = self._next_openings, []
        self._is_barrier_pending = True
        latest_ms = self._deadline(BARRIER_TIMEOUT_MS)
        deadline_ms = min(latest_ms, max((opening.deadline_ms for opening in openings), default=latest_ms))
        # The periodic check must not be displaced by barriers with short deadlines, which can cancel no watch.
        if self._hub.is_active and latest_ms - BARRIER_TIMEOUT_MS >= self._next_barrier_ms:
            deadline_ms = latest_ms
        self._has_full_timeout = deadline_ms == latest_ms
        self._submit_reads(Group(_Barrier(self, openings), [0], [BARRIER], deadline_ms=deadline_ms, caller=MEMBER))

    def on_barrier_ended(self, openings: "list[_Opening]", error: RaftKVError | None) -> None:
        """Start the watches and waits in `openings` if their barrier read succeeded, or refuse them with `error`."""
        self._is_barrier_pending = False
        if error is None or self._has_full_timeout:
            self._next_barrier_ms = self._deadline(BARRIER_INTERVAL_MS)
        if error is None:
            self.openings.extend(openings)
            self._schedule()
        else:
            for opening in openings:
                opening.refuse(error)
            if self._has_full_timeout and isinstance(error, DeadlineExceeded):
                self.end_all(
                    DeadlineExceeded("this member is behind the others: use another one", may_have_happened=False)
                )
        if self._next_openings and not self._is_barrier_pending:
            self._start_barrier()


class Waiter:
    """Receives the single answer to a request that waits for a condition."""

    __slots__ = ("answer", "is_cancelled", "wait")

    def __init__(self, answer: Callable[[Answer], None]) -> None:
        self.answer = answer
        self.wait: Any = None
        self.is_cancelled = False


class _Opening(NamedTuple):
    """A watch, or a request that waits for a condition, that has not started yet."""

    begin: Callable[[], None]
    refuse: Callable[[RaftKVError], None]
    deadline_ms: Milliseconds


class _Barrier:
    """Receives the answer to a barrier read, which shows that this member is up to date. The value is ignored."""

    sink_state = SINK_READY

    def __init__(self, watching: WatchService, openings: list[_Opening]) -> None:
        self._watch_service = watching
        self._openings = openings

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        (answer,) = answers
        self._watch_service.on_barrier_ended(self._openings, error_of(answer) if answer[0] == FAILED else None)
