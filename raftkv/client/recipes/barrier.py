# generate-blocking: forward blocking/barrier.py
"""A barrier that clients close and open (it is closed while its key exists), and a double barrier.

In a double barrier, each participant has a key on its lease. The key ends in the number of participants, for the
console. The participant that finds all keys present writes `ready`, which the others wait for. On leaving, the
participant that finds no keys left deletes `ready`. Nobody can enter while `ready` of an earlier round exists, so one
name serves many rounds. If a failed round left `ready` behind, the next round deletes it once no participant is left.

Other programs can have keys below the name. A key counts as a participant only if it is named after its own lease.
All participants wait for the key `ready`, so the barrier refuses a name whose `ready` holds other data.
"""

from contextlib import suppress
from functools import partial
from typing import Any, Coroutine, Final

from raftkv.client.process.pickling import PickledByArguments
from raftkv.client.recipes.base.holding import TTL_S, AsyncParticipant, OwnerPlace
from raftkv.client.recipes.base.key_queue import all_entries, is_entry, newest
from raftkv.client.recipes.base.names import prefix_of, printable
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import through_outages
from raftkv.client.recipes.base.owners import process_name
from raftkv.client.recipes.base.paging import ranges_of, read
from raftkv.client.recipes.base.reports import is_interrupt, is_success
from raftkv.client.recipes.base.waiting import Deadline, own_timeout, wait_keys
from raftkv.client.results import KeyValue
from raftkv.client.sansio.outcome import CallOutcome
from raftkv.client.sansio.requests import Bytes, LeaseId, as_bytes, as_integer
from raftkv.client.sansio.txn import Compare, Delete, Get, ModRevision, Put, Range, exists, missing
from raftkv.common.units import Revision
from raftkv.errors import Compacted, InvalidRequest, NotAcquired, RaftKVError

FEW_KEYS: Final = 32
"""With more keys than this, the participants leave it to the newest one to read them all, for up to COUNTING_S."""
COUNTING_S: Final = 1.0


class AsyncBarrier(PickledByArguments):
    """A barrier that is either open or closed; made by `kv.barrier(name)`.

    The barrier is closed while the key `name` exists. Any client can close or open it.
    """

    def __init__(self, kv: ClientOperations, name: Bytes) -> None:
        # The call only checks that the name is not empty.
        prefix_of(name)
        self._kv = kv
        self._name = as_bytes(name)

    async def close(self, *, lease: LeaseId = 0) -> bool:
        """Close the barrier, so that `wait` blocks from now on.

        Args:
            lease: The id of a lease whose expiry or revocation opens the barrier. With 0 it stays closed until `open`.

        Returns:
            True if this call has closed the barrier. False if it was closed already, and then `lease` has no effect.

        Raises:
            LeaseNotFound: The lease does not exist.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        put = Put(self._name, "", lease=lease)
        return (await self._kv.txn().if_(missing(self._name)).then(put).commit()).succeeded

    async def open(self) -> bool:
        """Open the barrier, so that every `wait` returns.

        Returns:
            True if this call has opened the barrier, and False if it was open already.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return bool(await self._kv.delete(self._name))

    async def is_closed(self) -> bool:
        """Ask the cluster whether the barrier is closed.

        Returns:
            True if the barrier is closed.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return await self._kv.get_kv(self._name) is not None

    async def wait(self, timeout: float | None = None) -> None:
        """Wait until the barrier is open.

        Once the client has reached the cluster, the wait continues through outages.

        Args:
            timeout: Seconds to wait at most. None means no limit, and 0 only tests whether the barrier is open.

        Raises:
            NotAcquired: The barrier did not open in time.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        deadline = Deadline(timeout)
        if deadline.is_short and not await self.is_closed():
            return
        wait = partial(wait_keys, self._kv, [self._name], until="deleted", deadline=deadline)
        if await through_outages(self._kv, deadline, f"barrier {printable(self._name)!r}", wait) is None:
            raise NotAcquired(f"barrier {printable(self._name)!r} did not open in time", details={"name": self._name})


class _Arrival:
    """The state that one call of `enter` keeps between its attempts."""

    def __init__(self, former: list[bytes]) -> None:
        self.former = former
        """The keys of earlier attempts that may still exist."""
        self.tried: set[bytes] = set()
        """All keys that this call has tried to write."""
        self.began_at: Revision = 0
        """The revision at which the call began, or 0 before its first read."""


class AsyncDoubleBarrier(AsyncParticipant):
    """A barrier that `count` participants enter and leave together; made by `kv.double_barrier(name, count)`.

    Its `with` block calls `enter` at the start and `leave` at the end. Tasks or threads can share the object, and each
    of them is then a participant.
    """

    _revokes_lost_lease = False  # the key on a lost lease is the proof that the participant was counted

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
        """Keys that may still exist from calls of `enter` that an outage has aborted. The next call replaces them."""

    @own_timeout
    def enter(self, timeout: float | None = None) -> Coroutine[Any, Any, None]:
        """Enter the barrier, and wait until all participants have entered.

        Once the client has reached the cluster, the wait continues through outages. If an outage outlasts the timeout,
        `enter` can be called again. A participant whose own lease is lost while it waits enters again with a new one.

        Args:
            timeout: Seconds to wait at most. None means no limit. If the argument is left out, the `timeout` of
                `kv.double_barrier` applies.

        Returns:
            None, once all participants have entered.

        Raises:
            NotAcquired: Not all participants entered in time, or the others entered while this participant was cut off
                from the cluster.
            LockLost: The lease that was passed as `lease=` was lost.
            InvalidRequest: This thread or task has already entered through this object, or the key `NAME/ready` holds
                other data.
            RaftKVError: The cluster is unavailable, or has refused the call.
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

    async def _join(self, arrival: _Arrival, place: OwnerPlace, deadline: Deadline) -> None:
        """Write this participant's key, and wait until all participants have entered. Raises NotAcquired."""
        lease, former = place.lease, arrival.former
        place.key = place.key or self._members + f"{lease.new_name()}-{self._count}".encode()
        arrival.began_at = arrival.began_at or (await read(self._kv, Get(self._ready)))[0].revision
        arrival.tried.add(place.key)
        is_inside = bool(place.token) or await self._arrive(place, former, deadline)
        # A participant that needed a second key may have been counted with its first one. If that round is over, the
        # participant would now wait for others that have already left.
        if is_inside and len(arrival.tried) > 1 and await self._has_missed_round(arrival, place.token):
            former.clear()
            raise self._cut_off_error()
        arrived = is_inside and await self._wait_for_all(place, deadline)
        former.clear()
        if not arrived:
            raise NotAcquired(f"not all {self._count} participants entered barrier {self._name!r} in time")

    async def _has_missed_round(self, arrival: _Arrival, arrived_at: Revision) -> bool:
        """Whether a round has counted an earlier key of this participant, and has finished since.

        The keys of that round are gone, so this replays the history. If that is compacted, the answer is False.
        """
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

    async def _withdraw(self, place: OwnerPlace) -> None:
        if not (place.lease.is_own and place.lease.lost.is_set()):  # releasing a lost lease would revoke it
            await super()._withdraw(place)

    @own_timeout
    async def leave(self, timeout: float | None = None) -> None:
        """Leave the barrier, and wait until all other participants have left or failed.

        Args:
            timeout: Seconds to wait at most. None means no limit. If the argument is left out, the `timeout` of
                `kv.double_barrier` applies.

        Raises:
            NotAcquired: The others did not leave in time. This participant has left all the same.
            NotHeld: This participant has not entered.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        await self._leave_together(*self._held(), Deadline(timeout))

    async def _release(self, owner: object, place: OwnerPlace, *, waits: bool = True) -> None:
        if waits:
            await self._leave_together(owner, place, Deadline(self._timeout))
        else:
            await self._leave(owner, place, waits=False)

    async def _leave_together(self, participant: object, place: OwnerPlace, deadline: Deadline) -> None:
        await self._leave(participant, place, waits=deadline.timeout_s is None)
        what = f"the others to leave barrier {self._name!r}"
        with CallOutcome("do not leave it again") as outcome:
            outcome.on_changed("this participant has left the barrier")
            await through_outages(self._kv, deadline, what, partial(self._wait_until_empty, deadline))

    async def _wait_until_empty(self, deadline: Deadline) -> None:
        """Wait for the round to finish, or finish it if no participant is left. Raises NotAcquired at the deadline."""
        while True:
            last, ready = await self._read_round()
            if last is None:
                await self._end_round(ready)
                return
            if await wait_keys(self._kv, [last, self._ready], until="deleted", any=True, deadline=deadline) is None:
                raise NotAcquired(f"not all participants left barrier {self._name!r} in time")
            # If another participant has finished the round, any keys that exist now belong to the next round.
            if await self._kv.get_kv(self._ready) is None:
                return

    async def __aenter__(self) -> "AsyncDoubleBarrier":
        await self.enter()
        self._holdings.enter_block()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if is_success(error) or is_interrupt(error):
            await self._end_block(error)
        elif (found := self._holdings.exit_block()) is not None:
            # After an exception in the block, the participant still waits for the others to leave, but it does not wait
            # for an outage to end.
            with suppress(RaftKVError):
                await self._leave(*found, waits=False)
                await self._wait_until_empty(Deadline(self._timeout))

    async def _arrive(self, place: OwnerPlace, former: list[bytes], deadline: Deadline) -> bool:
        """Put this participant's key once the previous round has finished. Returns False at the deadline."""
        while True:
            if await self._put(place, former, missing(self._ready)):
                return True
            if former:
                # The round has begun. This participant belongs to it if it was counted, which its former key shows.
                for counted in list(former):
                    if await self._put(place, former, exists(counted)):
                        return True
                # If the only former key is the current one, a write has merely failed, and the participant waits for
                # the next round.
                is_cut_off = former != [place.key]
                former.clear()
                if is_cut_off:
                    raise self._cut_off_error()
            last, ready = await self._read_round()
            self._check_ready(ready)
            if last is None:
                await self._end_round(ready)
                continue
            keys, lease = [last, self._ready], place.lease
            if await wait_keys(self._kv, keys, until="deleted", any=True, deadline=deadline, lease=lease) is None:
                return False

    async def _put(self, place: OwnerPlace, former: list[bytes], condition: Compare) -> bool:
        """Replace this participant's former keys by its current one if the condition holds. Returns whether it held.

        The key of a participant that was cut off may outlive its lost lease for a while. One transaction deletes that
        key and puts the new one, so that no participant is counted twice.
        """
        key, before = place.key, list(former)
        deletes = [Delete(each) for each in former if each != key]
        if key not in former:
            former.append(key)  # before the request, because its outcome may stay unknown
        put = Put(key, process_name(), lease=place.lease.id)
        done = await self._kv.txn().if_(condition).then(*deletes, put, Get(key)).commit()
        former[:] = [key] if done.succeeded else before
        if done.succeeded:
            place.token = ranges_of(done)[0].kvs[0].create_revision
        return done.succeeded

    async def _wait_for_all(self, place: OwnerPlace, deadline: Deadline) -> bool:
        """Write `ready` if all participants are present, or else wait for it. Returns False at the deadline."""
        found, ready = await read(self._kv, Range(prefix=self._members, count_only=True), Get(self._ready))
        if ready.kvs:
            self._check_ready(ready.kvs[0])
            return True
        # The count includes the keys of other programs, so the keys are read once it is high enough.
        if found.count >= self._count:
            # If a thousand participants arrive together, each of them would read a thousand keys.
            defers = found.count > FEW_KEYS and (await self._read_round())[0] != place.key
            if defers and await self._wait_for_ready(place, deadline.at_most(COUNTING_S)):
                return True
            if len(await all_entries(self._kv, self._members)) >= self._count:
                begin = self._kv.txn().if_(missing(self._ready)).then(Put(self._ready, ""))
                await begin.else_(Get(self._ready)).commit()
                return True
        return await self._wait_for_ready(place, deadline)

    async def _wait_for_ready(self, place: OwnerPlace, deadline: Deadline) -> bool:
        """Wait until the round begins. Returns False at the deadline."""
        woken = await wait_keys(self._kv, [self._ready], until="exists", deadline=deadline, lease=place.lease)
        if woken is not None:
            self._check_ready(woken.kvs[0])
        return woken is not None

    def _check_ready(self, ready: KeyValue | None) -> None:
        if ready is not None and _is_other_data(ready):
            raise InvalidRequest(
                f"barrier {self._name!r} needs the key {printable(self._ready)!r}, which holds other data: "
                "give the barrier another name"
            )

    async def _read_round(self) -> tuple[bytes | None, KeyValue | None]:
        """Read the key of the newest participant, and `ready`. Each is None if it does not exist."""
        found, ready = await read(self._kv, newest(self._members, 1), Get(self._ready))
        entries = found.kvs
        if entries and not is_entry(entries[0], self._members):
            entries = await all_entries(self._kv, self._members)
        last = max(entries, key=lambda entry: entry.create_revision).key if entries else None
        return last, ready.kvs[0] if ready.kvs else None

    async def _end_round(self, ready: KeyValue | None) -> None:
        """Delete the `ready` of a round that has no participant left. Nobody can enter while that key is unchanged."""
        if ready is not None and not _is_other_data(ready):
            await self._kv.txn().if_(ModRevision(ready.key) == ready.mod_revision).then(Delete(ready.key)).commit()


def _is_other_data(ready: KeyValue) -> bool:
    """Whether another program has written `ready`. A barrier writes it once, without a value and without a lease."""
    return bool(ready.value or ready.lease or ready.version > 1)
