"""Barriers: a gate that clients close and open, and a double barrier that all participants enter and leave together.

The gate is one key: it is closed while the key exists.

In a double barrier each participant has a key on its lease, which ends in the number of participants for the console.
The participant that counts them all writes `ready`, which the others wait for. On the way out, the participant that
finds no keys left deletes `ready`. None can enter while `ready` of an earlier round exists, so one name serves round
after round. What a failed round left behind is removed by the next one, in a transaction that requires that no
participant is left.

The key of a participant that was cut off from the cluster may outlive its lost lease for a while. The transaction that
puts its next key deletes that one, so that nobody is counted twice.

`blocking/barrier.py` forwards to this file.
"""

from contextlib import suppress
from functools import partial
from typing import Any, Coroutine

from raftkv.client.process.pickling import Remade
from raftkv.client.recipes.base.adapter import ClientOperations, LeaseHandle
from raftkv.client.recipes.base.holding import TTL_S, AsyncParticipant, Place
from raftkv.client.recipes.base.key_queue import newest
from raftkv.client.recipes.base.names import prefix_of, printable, process_name
from raftkv.client.recipes.base.outages import through_outages
from raftkv.client.recipes.base.paging import ranges_of, read
from raftkv.client.recipes.base.reports import is_interrupt
from raftkv.client.recipes.base.waiting import Deadline, own_timeout, wait_keys
from raftkv.client.sansio.requests import Bytes, LeaseId, as_bytes, as_integer
from raftkv.client.sansio.txn import Compare, Delete, Get, Put, Range, Version, exists, missing
from raftkv.common.units import Revision
from raftkv.errors import Compacted, InvalidRequest, NotAcquired, RaftKVError


class AsyncBarrier(Remade):
    """A gate that is open or closed; made by `kv.barrier(name)`. It is closed while the key `name` exists."""

    def __init__(self, kv: ClientOperations, name: Bytes) -> None:
        prefix_of(name)
        self._kv = kv
        self._name = as_bytes(name)

    async def close(self, *, lease: LeaseId = 0) -> bool:
        """Close it: `wait` blocks from now on.

        With the id of a `lease`, it opens when that lease ends. Returns False if it was closed already.
        """
        put = Put(self._name, "", lease=lease)
        return (await self._kv.txn().if_(missing(self._name)).then(put).commit()).succeeded

    async def open(self) -> bool:
        """Open it: every `wait` returns. Returns False if it was open already."""
        return bool(await self._kv.delete(self._name))

    async def is_closed(self) -> bool:
        """Whether it is closed."""
        return await self._kv.get_kv(self._name) is not None

    async def wait(self, timeout: float | None = None) -> None:
        """Wait until it is open, for `timeout` seconds at most (None: no limit; 0: only test it).

        Raises NotAcquired when the time is over.
        """
        if timeout == 0 and not await self.is_closed():
            return
        deadline = Deadline(timeout)
        wait = partial(wait_keys, self._kv, [self._name], until="deleted", deadline=deadline)
        if await through_outages(self._kv, deadline, f"barrier {printable(self._name)!r}", wait) is None:
            raise NotAcquired(f"barrier {printable(self._name)!r} did not open in time", details={"name": self._name})


class _Arrival:
    """What one call of `enter` keeps from attempt to attempt."""

    def __init__(self, former: list[bytes]) -> None:
        self.former = former
        """Keys that the participant may still have."""
        self.tried: set[bytes] = set()
        """All keys that this call has tried to write."""
        self.began_at: Revision = 0


class AsyncDoubleBarrier(AsyncParticipant):
    """A barrier that `count` participants enter and leave together; made by `kv.double_barrier(name, count)`.

    Tasks or threads can share it: each is a participant.
    """

    _revokes_lost_lease = False  # its key shows that the participant was counted

    def __init__(
        self,
        kv: ClientOperations,
        name: Bytes,
        count: int,
        *,
        ttl: float = TTL_S,
        timeout: float | None = None,
        lease: Any = None,
    ) -> None:
        super().__init__(kv, name, "the place in barrier", ttl, timeout, lease)
        count = as_integer(count, "the number of participants")
        if count < 1:
            raise InvalidRequest(f"the number of participants must be at least 1, not {count}")
        self._members = self._prefix + b"m/"
        self._ready = self._prefix + b"ready"
        self._count = count
        self._former_keys: list[bytes] = []
        """Keys that a participant may still have, from attempts to enter that an outage has ended.

        The next attempt takes them over.
        """

    @own_timeout
    def enter(self, timeout: float | None = None) -> Coroutine[Any, Any, None]:
        """Wait until all participants have entered, for `timeout` seconds at most (None: no limit).

        Without `timeout` it waits as long as `with` does: for the barrier's own `timeout`. Raises NotAcquired when the
        time is over, or when the others have entered while this participant was cut off from the cluster. If its own
        lease is lost while it waits, it enters again; if the caller's `lease=` is lost, it raises LockLost. The waiting
        goes on through outages, and after one that outlasts the timeout it can be called again.
        """
        # The participant is the task that calls it, also if asyncio.wait_for runs the coroutine in another one.
        return self._enter(self._holdings.enter(), timeout)

    async def _enter(self, participant: object, timeout: float | None) -> None:
        former, self._former_keys = self._former_keys, []
        try:
            await self._take(participant, Deadline(timeout), partial(self._join, _Arrival(former)))
        except BaseException:
            self._former_keys += former
            raise

    async def _join(self, arrival: _Arrival, place: Place, deadline: Deadline) -> None:
        """Wait until all have entered."""
        lease, former = place.lease, arrival.former
        place.key = place.key or self._members + f"{lease.new_name()}-{self._count}".encode()
        arrival.began_at = arrival.began_at or (await read(self._kv, Get(self._ready)))[0].revision
        arrival.tried.add(place.key)
        is_inside = bool(place.token) or await self._arrive(place, former, deadline)
        # If its round is over, it would wait for participants that have left.
        if is_inside and len(arrival.tried) > 1 and await self._has_missed_round(arrival, place.token):
            former.clear()
            raise self._cut_off_error()
        arrived = is_inside and await self._wait_for_all(lease, deadline)
        former.clear()
        if not arrived:
            raise NotAcquired(f"not all {self._count} participants entered barrier {self._name!r} in time")

    async def _has_missed_round(self, arrival: _Arrival, arrived_at: Revision) -> bool:
        """Whether a round has counted an earlier key of this participant, and has ended. Only the history shows it."""
        present: set[bytes] = set()
        is_counted = False
        with suppress(Compacted):
            async with self._kv.watch(prefix=self._prefix, start_revision=arrival.began_at + 1) as watch:
                async for event in watch:
                    if event.revision >= arrived_at:
                        break
                    if event.key in arrival.tried:
                        (present.add if event.type == "put" else present.discard)(event.key)
                    elif event.key == self._ready and event.type == "put":
                        is_counted = bool(present)
                    elif event.key == self._ready and is_counted:
                        return True
        return False

    def _cut_off_error(self) -> NotAcquired:
        return NotAcquired(f"the others entered barrier {self._name!r} while this participant was cut off")

    async def _withdraw(self, place: Place) -> None:
        if not (place.lease.is_own and place.lease.lost.is_set()):  # ending a lost lease would revoke it
            await super()._withdraw(place)

    @own_timeout
    async def leave(self, timeout: float | None = None) -> None:
        """Leave, and wait until all others have left or failed, for `timeout` seconds at most (None: no limit).

        Without `timeout` it waits for the barrier's own `timeout`. Raises NotAcquired when the time is over; this
        participant has left all the same. Raises NotHeld when it had not entered.
        """
        await self._leave_together(*self._held(), Deadline(timeout))

    async def _release(self, owner: object, place: Place, *, waits: bool = True) -> None:
        if waits:
            await self._leave_together(owner, place, Deadline(self._timeout))
        else:
            await self._leave(owner, place, waits=False)

    async def _leave_together(self, participant: object, place: Place, deadline: Deadline) -> None:
        await self._leave(participant, place, waits=deadline.timeout_s is None)
        what = f"the others to leave barrier {self._name!r}"
        await through_outages(self._kv, deadline, what, partial(self._wait_until_empty, deadline))

    async def _wait_until_empty(self, deadline: Deadline) -> None:
        while True:
            (found,) = await read(self._kv, newest(self._members, 1))
            if not found.kvs:
                await self._end_round()
                return
            last = found.kvs[0].key
            if await wait_keys(self._kv, [last, self._ready], until="deleted", any=True, deadline=deadline) is None:
                raise NotAcquired(f"not all participants left barrier {self._name!r} in time")
            if await self._kv.get_kv(self._ready) is None:
                return

    async def __aenter__(self) -> "AsyncDoubleBarrier":
        await self.enter()
        self._holdings.enter_block()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if error is None or is_interrupt(error):
            await self._end_block(error)
        elif (found := self._holdings.exit_block()) is not None:
            # The program's own exception waits for the others, but not for the end of an outage.
            with suppress(RaftKVError):
                await self._leave(*found, waits=False)
                await self._wait_until_empty(Deadline(self._timeout))

    async def _arrive(self, place: Place, former: list[bytes], deadline: Deadline) -> bool:
        """Put this participant's key once the previous round has ended. False when the deadline passed."""
        while True:
            if await self._put(place, former, missing(self._ready)):
                return True
            if former:
                # The round has begun. This participant belongs to it if it was counted, which its former key shows.
                for counted in list(former):
                    if await self._put(place, former, exists(counted)):
                        return True
                is_cut_off = former != [place.key]  # otherwise only a write has failed, and it waits for the next round
                former.clear()
                if is_cut_off:
                    raise self._cut_off_error()
            inside = (await self._kv.range(prefix=self._members, limit=1, keys_only=True)).kvs
            if not inside:
                await self._end_round()
                continue
            keys, lease = [inside[0].key, self._ready], place.lease
            if await wait_keys(self._kv, keys, until="deleted", any=True, deadline=deadline, lease=lease) is None:
                return False

    async def _put(self, place: Place, former: list[bytes], condition: Compare) -> bool:
        """Put this participant's key in place of its former ones, if the condition holds."""
        key, before = place.key, list(former)
        deletes = [Delete(each) for each in former if each != key]
        if key not in former:
            former.append(key)  # also if the outcome stays unknown
        put = Put(key, process_name(), lease=place.lease.id)
        done = await self._kv.txn().if_(condition).then(*deletes, put, Get(key)).commit()
        former[:] = [key] if done.succeeded else before
        if done.succeeded:
            place.token = ranges_of(done)[0].kvs[0].create_revision
        return done.succeeded

    async def _wait_for_all(self, lease: LeaseHandle, deadline: Deadline) -> bool:
        """Wait for `ready`, or write it if all are there. False when the deadline passed."""
        (found,) = await read(self._kv, Range(prefix=self._members, count_only=True))
        if found.count >= self._count:
            await self._kv.txn().if_(missing(self._ready)).then(Put(self._ready, "")).else_(Get(self._ready)).commit()
            return True
        return await wait_keys(self._kv, [self._ready], until="exists", deadline=deadline, lease=lease) is not None

    async def _end_round(self) -> None:
        """Delete `ready` if no participant is left."""
        is_empty = Version(self._members, prefix=True) == 0
        await self._kv.txn().if_(is_empty, exists(self._ready)).then(Delete(self._ready)).commit()
