"""Group: the members that are present and alive.

Each member has a key `NAME/MEMBER` on a lease, so the list contains only members that are alive. `changes` yields the
whole list after each change. It reads the list at one revision and watches from the next, so it misses nothing in
between.

Other data and other recipes may have keys below the same name. Members have a lease, whereas data have none. An entry
of a lock, a semaphore and the like begins with its own lease, and jobs and queues are known by the keys that each has.

`blocking/group.py` forwards to this file.
"""

from functools import partial
from typing import Any, AsyncIterator, Final, Iterable, NamedTuple, Sequence

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.holding import TTL_S, AsyncParticipant, Holdings, Place
from raftkv.client.recipes.base.key_queue import mark_of
from raftkv.client.recipes.base.names import nonce, printable
from raftkv.client.recipes.base.outages import wait_out
from raftkv.client.recipes.base.paging import ranges_of
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import Bytes, as_bytes
from raftkv.client.sansio.txn import CreateRevision, Get, Put, missing
from raftkv.common.units import Revision
from raftkv.errors import Compacted, InvalidRequest, LeaseNotFound, RaftKVError

_QUEUE_TABLES: Final = frozenset(
    b"a back c counted d e f idle is j k lookout p raftkv.cron raftkv.failed raftkv.fleet t u v".split()
)
"""Below which names jobs and queues have keys with a lease (jobs/keys.py, jobs/workers.py, queue.py, idle_workers.py).
"""


class GroupMember(NamedTuple):
    """A member of a group."""

    name: bytes
    value: bytes
    """What it joined with or last passed to `update`, such as its address."""
    joined: Revision
    """The revision at which it joined: it orders the members, and is the fencing token of the membership."""


class AsyncGroup(AsyncParticipant):
    """A group; made by `kv.group(name)`. Each member needs an object of its own. Observing needs no `join`."""

    def __init__(self, kv: ClientOperations, name: Bytes, *, ttl: float = TTL_S, lease: Any = None) -> None:
        super().__init__(kv, name, "the membership in group", ttl, None, lease)
        self._holdings = Holdings(lambda: None)  # the object is the member, whichever task or thread calls it

    async def join(self, value: Bytes = b"", *, member: Bytes = b"") -> bytes:
        """Join the group under the name `member`, or a random one.

        Returns the name. Raises InvalidRequest when the name is taken. A lost member can join again.
        While the cluster is away or full, it waits.
        """
        name = as_bytes(member) or (nonce() + nonce()).encode()  # a lock waits for keys that begin with their lease
        await self._take(None, Deadline(None), partial(self._join, name, value))
        return name

    async def _join(self, name: bytes, value: Bytes, place: Place, _: Deadline) -> None:
        key = place.key = self._prefix + name
        # Members may share a lease, so a key on it is this member's only if an earlier attempt may have written it.
        put = Put(key, value, lease=place.lease.id)
        done = await self._kv.txn().if_(missing(key)).then(put).else_(Get(key)).commit()
        if done.succeeded:
            place.token = done.revision
            return
        (found,) = ranges_of(done)[0].kvs
        if not (place.is_in_doubt and found.lease == place.lease.id and found.value == as_bytes(value)):
            place.key = b""  # it belongs to another member
            raise InvalidRequest(f"group {self._name!r} already has a member {printable(name)!r}")
        place.token = found.create_revision

    async def update(self, value: Bytes) -> None:
        """Replace the value that this member joined with.

        Raises NotHeld, or LeaseNotFound when the membership has ended.
        """
        place = self._owned()
        put = Put(place.key, value, lease=place.lease.id)
        # Without the condition, it would bring back a member that was removed, or overwrite its successor.
        if not (await self._kv.txn().if_(CreateRevision(place.key) == place.token).then(put).commit()).succeeded:
            raise LeaseNotFound(f"{self._what} has ended: join again")

    say = update
    """The older name of `update`."""

    async def leave(self) -> None:
        """Leave the group. Raises NotHeld."""
        await self._leave(*self._held())

    async def members(self) -> list[GroupMember]:
        """The current members, in the order in which they joined."""
        return self._in_order(await self._kv.get_prefix(self._prefix))

    async def changes(self) -> AsyncIterator[list[GroupMember]]:
        """Yield the current members, and the whole list again after each change. This goes on through outages.

        One that observes so slowly that the cluster has compacted the history goes on with the current members.
        """
        forever = Deadline(None)
        while True:
            try:
                found = await self._kv.range(prefix=self._prefix)
                current = {kv.key: kv for kv in found.kvs}
                yield self._in_order(found.kvs)
                async with self._kv.watch(prefix=self._prefix, start_revision=found.revision + 1) as watch:
                    async for event in watch:
                        before = current.pop(event.key, None)
                        if event.type == "put":
                            current[event.key] = event.kv
                        queues, changed = queues_of(current.values()), (before, current.get(event.key))
                        if any(kv is not None and is_member(kv, self._prefix, queues) for kv in changed):
                            yield self._in_order(list(current.values()))
                return  # the client was closed
            except Compacted:
                continue
            except RaftKVError as error:
                await wait_out(self._kv, forever, f"the members of group {self._name!r}", error)

    def _in_order(self, kvs: list[KeyValue]) -> list[GroupMember]:
        start, queues = len(self._prefix), queues_of(kvs)
        members = [kv for kv in kvs if is_member(kv, self._prefix, queues)]
        return sorted(
            (GroupMember(kv.key[start:], kv.value, kv.create_revision) for kv in members),
            key=lambda member: member.joined,
        )


def queues_of(kvs: Iterable[KeyValue]) -> list[bytes]:
    """The prefixes of the jobs and queues among these keys: each has the wake-up key `bell`."""
    return [kv.key[:-4] for kv in kvs if not kv.lease and kv.key.endswith(b"/bell")]


def is_member(kv: KeyValue, prefix: bytes, queues: Sequence[bytes]) -> bool:
    """Whether a key below the name is a member, and not data or an entry of another recipe.

    Clients of version 0.1 name members as locks name an entry without a mark, so such a key counts as a member.
    """
    if not kv.lease:
        return False
    parent, _, last = kv.key.rpartition(b"/")
    if last.startswith(b"%x" % kv.lease) and (mark_of(last) or len(parent) >= len(prefix)):
        return False
    return not any(
        kv.key.startswith(queue) and kv.key[len(queue) :].partition(b"/")[0] in _QUEUE_TABLES for queue in queues
    )
