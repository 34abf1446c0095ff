"""The watch hub delivers events to all watches of one member.

Apply passes it the events of each entry. They are queued per watched range, shared by all watchers of that range, until
`step` delivers them. A watcher whose sink accepts no events, or that is behind by more than the queue holds, becomes
lagging (etcd: unsynced). It reads history in slices from its own position until it has caught up. Lagging watchers
delay no others and need no queue. So a watcher with large events also lags while the member has no memory for them.

Each watcher receives every event of its range once and in order. The module uses no clock and no sockets.
"""

from collections import deque
from itertools import islice
from typing import Any, Callable, Sequence

from raftkv.common.limits import Limits
from raftkv.common.units import Milliseconds, Revision
from raftkv.errors import InvalidRequest, Overloaded, RaftKVError
from raftkv.server.store.auth.access import Access
from raftkv.server.store.mvcc.history import position_of, read_events
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.ranges import compacted, range_bound
from raftkv.server.store.mvcc.records import key_of, revision_of
from raftkv.server.store.stats import StoreStats
from raftkv.server.store.tally import Tally, is_over_share, share_text
from raftkv.server.store.watch.waits import LARGE_BYTES, Waits
from raftkv.server.store.watch.watch_index import WatchedRange, WatchIndex
from raftkv.server.store.watch.watcher import Batch, Event, Watcher, WatchSink, split_into_batches
from raftkv.wire.identity import MEMBER_USER
from raftkv.wire.watching import NO_DELETE, NO_PUT, WATCH_PREV_KV, WATCH_PROGRESS_NOTIFY

# Each delivery may write to a socket, and a put waits for one step in each of the loop iterations that it needs.
DELIVERIES_PER_STEP = 32
LAGGING_PER_STEP = 256
LAGGING_EXAMINED_PER_STEP = 1024
HISTORY_EVENTS_PER_STEP = 512
HISTORY_BYTES_PER_STEP = 256 * 1024
# A previous value counts as at least this much, because its pages may have to be read from disk and verified.
PREV_READ_BYTES_MIN = 4096
PROGRESS_PER_TICK = 256
# One call of `step` delivers about this many bytes at most. An event counts once for each watcher that receives it.
BYTES_PER_STEP = 4 * 1024 * 1024
# The previous values in the queues of all ranges together. Unlike the events, they are read only for the watches.
QUEUED_PREV_BYTES_MAX = 16 * 1024 * 1024


class WatchHub:
    """All watches and waits of one member."""

    def __init__(self, limits: Limits, *, history_events_per_step: int = HISTORY_EVENTS_PER_STEP) -> None:
        self.waits = Waits()
        self.stats = StoreStats()  # The store's counters live here, so that they survive when the store is replaced.
        self._limits = limits
        self._history_events_per_step = history_events_per_step
        self._mvcc: Mvcc | None = None
        self._access: Access  # `attach` sets this together with the store.
        self._index = WatchIndex()
        self.watchers: dict[Watcher, None] = {}
        self._by_user = Tally()
        self._lagging: dict[Watcher, None] = {}
        self.dirty: list[WatchedRange] = []
        self._ready: deque[Watcher] = deque()
        self._touched: dict[WatchedRange, None] = {}  # ranges with queued events
        self._notified: deque[Watcher] = deque()  # The watchers that want progress notifications, in round-robin order.
        self._progress_requests: dict[WatchSink, list[Callable[[Revision], None]]] = {}
        # True if something has changed since the progress requests were last checked.
        self._may_answer_progress = False
        self._fed_revision: Revision = 0
        self._now_ms: Milliseconds = 0
        self._delivered_bytes = 0  # The bytes delivered in the current step.
        self._prev_bytes = 0  # The size of the previous values that were queued since all queues were last cleared.
        self._sharing: WatchedRange | None = None  # The only range that keeps its batches for further watchers.
        self.events_delivered = 0
        # Whether there is memory for another large batch. Memory is freed as clients read their events and answers.
        self.has_room: Callable[[], bool] = lambda: True

    # Attaching the hub to a store, and receiving the store's events.

    def attach(self, mvcc: Mvcc, access: Access) -> None:
        """Start delivering the events of the store `mvcc`.

        If the store comes from a snapshot, watchers may have missed events. They read those from the store's history.
        """
        assert self._mvcc is None, "no store is attached"
        for watcher in self.watchers:
            self._lag(watcher)
        self._clear_queues()
        self._mvcc, self._access, mvcc.stats = mvcc, access, self.stats
        self._fed_revision = mvcc.revision
        self.waits.attach(mvcc, access)

    def detach(self) -> None:
        """Stop using the store, which is about to be closed. Watches and waits stay registered."""
        self._mvcc = None
        self.waits.detach()

    def switch_store(self, mvcc: Mvcc, access: Access) -> None:
        """Replace the attached store with one that holds the same data. Watches and waits are not interrupted."""
        assert self._mvcc is not None and mvcc.revision == self._mvcc.revision, "both stores have the same revision"
        self._mvcc, self._access, mvcc.stats = mvcc, access, self.stats
        self.waits.switch_store(mvcc, access)

    @property
    def is_active(self) -> bool:
        """Whether there are watches or waits."""
        return bool(self.watchers or self.waits.pending)

    def feed(self, records: Sequence[bytes], *, more: bool = False) -> None:
        """Queue the events of an applied entry, in order.

        `more` means that the entry has further events. Nothing is delivered until those are queued too.
        """
        mvcc = self._mvcc
        assert mvcc is not None, "a store is attached"
        if self.watchers:
            match = self._index.match
            for record in records:
                event: Event | None = None
                for watched in match(key_of(record)):
                    if watched.live:
                        event = event or Event(record)
                        self._add(mvcc, watched, event)
        if not more:
            self._fed_revision = mvcc.revision
        if self.waits.pending:
            self.waits.feed(records, more=more)

    def _add(self, mvcc: Mvcc, watched: WatchedRange, event: Event) -> None:
        limits = self._limits
        if (
            len(watched.events) >= limits.watch_queue_events_max
            or watched.size_bytes >= limits.watch_queue_bytes_max
            or (watched.prev_wanted and self._prev_bytes >= QUEUED_PREV_BYTES_MAX)
        ):
            # The range's queue is full. Watchers that have not received all queued events become lagging: they read the
            # remaining ones, and this event, from history.
            for watcher in watched.watchers:
                if watcher.position is None:
                    if watcher.cursor == watched.next_cursor:
                        watcher.position = event.position
                    self._lag(watcher)
            watched.clear()
            return
        if watched.prev_wanted and event.prev is None:
            event.prev = mvcc.get_at(key_of(event.record), revision_of(event.record) - 1)
            self._prev_bytes += len(event.prev or b"")
        watched.events.append(event)
        watched.size_bytes += len(event.record) + (len(event.prev) if event.prev is not None else 0)
        if not watched.dirty:
            watched.dirty = True
            self.dirty.append(watched)
            self._touched[watched] = None

    # Starting and cancelling watches.

    def create(
        self, command: Sequence[Any], sink: WatchSink, tag: int, user: str | None = None, auth_revision: int = 0
    ) -> tuple[Watcher, Revision]:
        """Start a watch for a valid WATCH_CREATE. Also returns the store's revision.

        Raises Compacted, InvalidRequest, Overloaded, or the errors of Access.check.
        """
        _, key, range_end, start_revision, flags = command  # WatchCommand
        mvcc = self._mvcc
        if mvcc is None:
            raise Overloaded("this member is installing a snapshot")
        self._access.check(command, user, auth_revision)
        if start_revision and start_revision < max(mvcc.compact_revision, 0):
            raise compacted(start_revision, mvcc.compact_revision)
        key = key or b"\0"
        end = range_bound(key, range_end)
        if end is not None and key >= end:
            raise InvalidRequest("the range of the watch is empty")
        if len(self.watchers) >= self._limits.watchers_max:
            raise Overloaded(
                f"this member has reached its limit of {self._limits.watchers_max} watches (watchers_max): "
                "use another member"
            )
        own, limit = self._by_user.of(user), self._limits.watchers_max
        if is_over_share(own, limit - len(self.watchers)):
            text = share_text(f"user {user!r}", own, "watches on this member", "watchers_max", limit)
            raise Overloaded(f"{text}: close some, or use another member", details={"user": user})
        self._by_user.add(user, 1)
        watched = self._index.get_or_create(key, end)
        watcher = Watcher(watched, sink, tag, flags, user, auth_revision, self._access.generation)
        self._fed_revision = mvcc.revision
        watcher.idle_since_ms = self._now_ms
        watcher.cursor = watched.next_cursor
        watched.watchers[watcher] = None
        watched.prev_wanted += bool(flags & WATCH_PREV_KV)
        watched.live += 1
        self.watchers[watcher] = None
        if flags & WATCH_PROGRESS_NOTIFY:
            self._notified.append(watcher)
        if 0 < start_revision <= mvcc.revision:
            watcher.position = position_of(start_revision)
            self._lag(watcher)
        elif start_revision:
            watcher.first_revision = start_revision
        return watcher, mvcc.revision

    def cancel(self, watcher: Watcher) -> None:
        """Cancel a watch. Does nothing if it is cancelled already."""
        if watcher not in self.watchers:
            return
        del self.watchers[watcher]
        self._by_user.add(watcher.user, -1)
        watched = watcher.watched
        del watched.watchers[watcher]
        watched.prev_wanted -= bool(watcher.flags & WATCH_PREV_KV)
        if watcher not in self._lagging:
            watched.live -= 1
        self._lagging.pop(watcher, None)
        if not watched.watchers:
            watched.clear()
            self._index.remove(watched)
        self._may_answer_progress = True

    def cancel_all(self, error: RaftKVError) -> None:
        """Cancel all watches with this error."""
        for watcher in list(self.watchers):
            self._cancel_with_error(watcher, error)

    def request_progress(self, sink: WatchSink, done: Callable[[Revision], None]) -> None:
        """Call `done` with the store's revision once all watches of `sink` (a connection) have caught up to it."""
        self._progress_requests.setdefault(sink, []).append(done)
        self._may_answer_progress = True

    def forget(self, sink: WatchSink) -> None:
        """Drop the unanswered watch progress requests of a closed connection (`sink`)."""
        self._progress_requests.pop(sink, None)

    @property
    def count(self) -> int:
        return len(self.watchers)

    def count_of(self, key: bytes) -> int:
        """The number of client watches whose range contains the key. The member's own watches are not counted."""
        found = self._index.match(key)
        return sum(watcher.user != MEMBER_USER for watched in found for watcher in watched.watchers)

    @property
    def lagging_count(self) -> int:
        """The number of watches that are behind and are catching up from the store's history."""
        return len(self._lagging)

    # Delivering queued events to the watchers.

    @property
    def has_backlog(self) -> bool:
        """Whether `step` has something to do now."""
        if self._mvcc is None or self._mvcc.is_applying:
            return False
        if self.waits.has_backlog or (self._progress_requests and self._may_answer_progress):
            return True
        if not self.watchers:
            return False
        if self._ready or self.dirty:
            return True
        # Only the first few lagging watchers are checked, so this may miss work for the others. They still make
        # progress: `tick` calls `step` regardless of this result, and `step` rotates the list.
        return any(map(self._can_catch_up, islice(self._lagging, LAGGING_PER_STEP)))

    def step(self) -> None:
        """Deliver queued events for a few milliseconds."""
        if not (self.watchers or self._progress_requests) or self._mvcc is None:
            # Fast path: `step` is called in every iteration of the event loop, and usually there are no watches.
            return
        if self._mvcc.is_applying:
            return  # a large entry has not reported all of its events yet
        if self.dirty:
            self._queue_ready()
        ready = self._ready
        self._delivered_bytes = 0
        for _ in range(min(DELIVERIES_PER_STEP, len(ready))):
            if self._delivered_bytes >= BYTES_PER_STEP:
                break
            watcher = ready.popleft()
            watcher.queued = False
            if watcher in self.watchers and watcher not in self._lagging:
                self._deliver_live(watcher)
        if self._touched and not ready and not self.dirty:
            self._clear_queues()
        if self._lagging:
            self._catch_up(self._mvcc)
        if self._progress_requests:
            self._answer_progress_requests()

    def tick(self, now_ms: Milliseconds) -> None:
        """Send progress notifications to watches that want them and have received nothing for a while."""
        self._now_ms = now_ms
        if self._mvcc is not None and self._mvcc.is_applying:
            return
        if self._lagging:
            self.step()
        notified, every_ms = self._notified, self._limits.watch_progress_interval_ms
        for _ in range(min(PROGRESS_PER_TICK, len(notified))):
            watcher = notified.popleft()
            if watcher not in self.watchers:
                continue
            notified.append(watcher)
            if self._mvcc is not None and now_ms - watcher.idle_since_ms >= every_ms and self._has_all(watcher):
                watcher.idle_since_ms = now_ms
                if watcher.sink.takes_events:
                    watcher.sink.on_progress(watcher.tag, self._mvcc.revision)

    def _clear_queues(self) -> None:
        for watched in self._touched:
            watched.clear()
        self._touched.clear()
        self._prev_bytes = 0

    def _queue_ready(self) -> None:
        for watched in self.dirty:
            watched.dirty = False
            watched.batches.clear()
            for watcher in watched.watchers:
                if not watcher.queued and watcher.position is None:
                    watcher.queued = True
                    self._ready.append(watcher)
        self.dirty.clear()

    def _deliver_live(self, watcher: Watcher) -> None:
        watched = watcher.watched
        if watcher.cursor == watched.next_cursor:
            return
        if not watcher.sink.takes_events:
            self._lag(watcher)
            return
        # The watchers of one range follow each other in `_ready`. If all ranges kept their batches, thousands of them
        # could each hold an encoded copy of the same large value.
        if watched is not self._sharing:
            if self._sharing is not None:
                self._sharing.batches.clear()
            self._sharing = watched
        shared = (watcher.cursor, watcher.flags & (NO_PUT | NO_DELETE | WATCH_PREV_KV))
        batches = None if watcher.first_revision else watched.batches.get(shared)
        if batches is None:
            events, size_bytes = watched.events[watcher.cursor - watched.base :], self._limits.watch_fragment_bytes
            batches = split_into_batches(watcher, events, size_bytes, more=False, live=True)
            if not watcher.first_revision:
                watched.batches[shared] = batches
        if watched.size_bytes > LARGE_BYTES and _is_large(batches) and not self.has_room():
            self._lag(watcher)
            return
        watcher.cursor = watched.next_cursor
        self._deliver(watcher, batches)

    def _deliver(self, watcher: Watcher, batches: Sequence[Batch]) -> None:
        if batches and watcher.access_generation != self._access.generation:
            refusal = watcher.check_access(self._access)
            if refusal is not None:
                self._cancel_with_error(watcher, refusal)
                return
        if batches:
            watcher.idle_since_ms = self._now_ms
        for batch in batches:
            self.events_delivered += len(batch.events)
            self._delivered_bytes += batch.size_bytes
            watcher.sink.on_events(watcher.tag, batch)

    # Lagging watchers, which have fallen behind and read their events from the store's history.

    def _lag(self, watcher: Watcher) -> None:
        """Mark a watcher as lagging: it will read from the store's history, starting at its first undelivered event."""
        if watcher in self._lagging:
            return
        watched = watcher.watched
        if watcher.position is None:
            if watcher.cursor < watched.next_cursor:
                watcher.position = watched.events[watcher.cursor - watched.base].position
            else:
                watcher.position = position_of(self._fed_revision + 1)
        # The watcher does not read before its first revision, because earlier events may be compacted.
        watcher.position = max(watcher.position, position_of(watcher.first_revision))
        watched.live -= 1
        self._lagging[watcher] = None

    def _can_catch_up(self, watcher: Watcher) -> bool:
        return watcher.sink.takes_events and (not watcher.needs_room or self.has_room())

    def _catch_up(self, mvcc: Mvcc) -> None:
        """Read some history for the watcher that is furthest behind. Other watchers that need it receive it too."""
        takers = self._next_lagging(mvcc)
        if not takers:
            return
        start = min(watcher.history_position for watcher in takers)
        records, following = read_events(mvcc, start, self._history_events_per_step, HISTORY_BYTES_PER_STEP)
        chosen = [watcher for watcher in takers if following is None or watcher.history_position < following]
        # The slice may be cut short below. Keep those that are furthest behind, so that one always makes progress.
        chosen.sort(key=lambda watcher: watcher.history_position)
        del chosen[LAGGING_PER_STEP:]
        by_range: dict[WatchedRange, list[Event]] = {watcher.watched: [] for watcher in chosen}
        matched = self._match_history(mvcc, records, by_range)
        if matched < len(records):
            records, following = records[:matched], Event(records[matched]).position
            chosen = [watcher for watcher in chosen if watcher.history_position < following]
        within = 0  # If `records` ends in the middle of a revision, this is that revision. Otherwise it is 0.
        if following is not None and records and revision_of(records[-1]) == revision_of(following):
            within = revision_of(following)
        shared: dict[tuple[WatchedRange, int, Revision, bytes], list[Batch]] = {}
        for watcher in chosen:
            if self._delivered_bytes >= BYTES_PER_STEP:
                break
            if watcher in self.watchers:
                self._deliver_history(watcher, by_range[watcher.watched], following, within, shared)

    def _next_lagging(self, mvcc: Mvcc) -> list[Watcher]:
        """Examine the next lagging watchers, and return those that can take history now."""
        examined = list(islice(self._lagging, LAGGING_EXAMINED_PER_STEP))
        for watcher in examined:  # Rotate these watchers to the end, so that the next call examines the others.
            del self._lagging[watcher]
            self._lagging[watcher] = None
        self._cancel_compacted(mvcc, examined)
        return [watcher for watcher in examined if watcher in self._lagging and self._can_catch_up(watcher)]

    def _match_history(self, mvcc: Mvcc, records: list[bytes], by_range: dict[WatchedRange, list[Event]]) -> int:
        """Add the event of each record to the ranges that contain its key. Returns how many records were handled."""
        prev_bytes = 0
        for number, record in enumerate(records):
            # The events of deletions are small, but their previous values need not be. Those end the slice, too.
            if prev_bytes >= HISTORY_BYTES_PER_STEP:
                return number
            event: Event | None = None
            for watched in self._index.match(key_of(record)):
                events = by_range.get(watched)
                if events is not None:
                    event = event or Event(record)
                    if watched.prev_wanted and event.prev is None:
                        before = revision_of(record) - 1
                        event.prev = mvcc.get_at(key_of(record), before) if before >= mvcc.compact_revision else None
                        prev_bytes += max(len(event.prev or b""), PREV_READ_BYTES_MIN)
                    events.append(event)
        return len(records)

    def _deliver_history(
        self,
        watcher: Watcher,
        events: Sequence[Event],
        following: bytes | None,
        within: Revision,
        shared: dict[tuple[WatchedRange, int, Revision, bytes], list[Batch]],
    ) -> None:
        """Deliver a slice of history to one watcher. Watchers of one range at the same position share the batches."""
        position = watcher.history_position
        name = (watcher.watched, watcher.flags & (NO_PUT | NO_DELETE | WATCH_PREV_KV), watcher.first_revision, position)
        own = shared.get(name)
        if own is None:
            wanted = watcher.wanted([event for event in events if event.position >= position])
            more = bool(wanted) and revision_of(wanted[-1].record) == within
            own = shared[name] = split_into_batches(watcher, wanted, self._limits.watch_fragment_bytes, more=more)
        # A few more events can complete a large revision, which etcd's API sends as a whole.
        watcher.needs_room = (_is_large(own) or watcher.unfinished_revision != 0) and not self.has_room()
        if watcher.needs_room:
            return
        continued = bool(own) and revision_of(own[0].events[0].record) == watcher.unfinished_revision
        batches = own
        if watcher.unfinished_revision and not continued and within != watcher.unfinished_revision:
            # The watcher's previous batch said that more events of the same revision would follow, but none of the
            # remaining ones is for this watcher. An empty batch tells the client that the revision is complete.
            batches = [Batch((), more=False, with_prev=False, revision=watcher.unfinished_revision), *own]
            watcher.unfinished_revision = 0
        if own:
            watcher.unfinished_revision = within if own[-1].more else 0
        watcher.position = following
        if following is None:
            watcher.cursor = watcher.watched.next_cursor
            watcher.watched.live += 1
            del self._lagging[watcher]
        self._deliver(watcher, batches)

    def _cancel_compacted(self, mvcc: Mvcc, examined: Sequence[Watcher]) -> None:
        oldest = position_of(max(mvcc.compact_revision, 0))
        for watcher in [watcher for watcher in examined if watcher.history_position < oldest]:
            self._cancel_with_error(watcher, compacted(revision_of(watcher.history_position), mvcc.compact_revision))

    def _cancel_with_error(self, watcher: Watcher, error: RaftKVError) -> None:
        self.cancel(watcher)
        watcher.sink.on_canceled(watcher.tag, error)

    # Answering progress requests, which ask up to which revision a connection has received all events.

    def _has_all(self, watcher: Watcher) -> bool:
        return watcher not in self._lagging and watcher.cursor == watcher.watched.next_cursor

    def _answer_progress_requests(self) -> None:
        assert self._mvcc is not None, "a store is attached"
        self._may_answer_progress = False
        behind = {watcher.sink for watcher in self._lagging}
        behind.update(watcher.sink for watcher in self._ready)
        for sink in [sink for sink in self._progress_requests if sink not in behind]:
            for done in self._progress_requests.pop(sink, ()):
                done(self._mvcc.revision)


def _is_large(batches: Sequence[Batch]) -> bool:
    return sum(batch.size_bytes for batch in batches) > LARGE_BYTES
