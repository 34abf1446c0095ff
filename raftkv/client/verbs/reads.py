# generate-blocking: rewrite blocking/verbs_reads.py
"""The verbs that read keys."""

from typing import Any, AsyncIterator, TypeVar, overload

from raftkv.client.results import DEV_MODE, ComparedValue, KeyValue, RangeResult, key_value_or_none
from raftkv.client.sansio import requests
from raftkv.client.sansio.requests import PAGE_KEYS, Bytes, Pager, SortBy, as_bytes
from raftkv.client.sansio.retry import READ, STALE_READ
from raftkv.client.verbs.base import AsyncVerbsBase
from raftkv.common.guesses import advises_on_arguments
from raftkv.common.units import Revision
from raftkv.wire import builders
from raftkv.wire.commands import Command
from raftkv.wire.layouts import GetAnswer, view

Default = TypeVar("Default")


class AsyncReadVerbs(AsyncVerbsBase):
    """Reads of single keys and of ranges."""

    @overload
    async def get(
        self, key: Bytes, default: None = None, *, stale: bool = False, timeout: float | None = None
    ) -> bytes | None: ...

    @overload
    async def get(
        self, key: Bytes, default: Default, *, stale: bool = False, timeout: float | None = None
    ) -> bytes | Default: ...

    async def get(self, key: Bytes, default: Any = None, *, stale: bool = False, timeout: float | None = None) -> Any:
        """Read the value of a key.

        Unless `stale` is set, the read is linearizable: it sees every write that any client had completed before the
        read began. The value is bytes, which never equal a str; `get_text` returns text.

        Args:
            key: The key.
            default: What to return if the key does not exist.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The value, or `default`.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> result = await kv.put("job/1", "queued")
            >>> await kv.get("job/1")
            b'queued'
            >>> await kv.get("job/2", b"unknown")
            b'unknown'
        """
        command = builders.get(as_bytes(key), serializable=stale)
        answer = await self._submit(command, STALE_READ if stale else READ, timeout)
        items = answer[2]
        if not items:
            return default
        return ComparedValue(items[5]) if DEV_MODE else items[5]

    @overload
    async def get_text(
        self, key: Bytes, default: None = None, *, stale: bool = False, timeout: float | None = None
    ) -> str | None: ...

    @overload
    async def get_text(
        self, key: Bytes, default: Default, *, stale: bool = False, timeout: float | None = None
    ) -> str | Default: ...

    async def get_text(
        self, key: Bytes, default: Any = None, *, stale: bool = False, timeout: float | None = None
    ) -> Any:
        """Read the value of a key as text, with the guarantees of `get`.

        Args:
            key: The key.
            default: What to return if the key does not exist.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The value, decoded as UTF-8, or `default`.

        Raises:
            UnicodeDecodeError: The value is not UTF-8.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        value = await self.get(key, stale=stale, timeout=timeout)
        return default if value is None else value.decode()

    async def get_kv(self, key: Bytes, *, stale: bool = False, timeout: float | None = None) -> KeyValue | None:
        """Read a key with its value, revisions, version and lease, with the guarantees of `get`.

        Args:
            key: The key.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The key, or None if it does not exist.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        answer = await self._read(requests.get(key, stale), stale, timeout)
        return key_value_or_none(view(GetAnswer, answer).kv)

    async def get_ttl(self, key: Bytes, *, timeout: float | None = None) -> float | None:
        """Read the time until a key expires, without reading its value.

        For a key that was put with `lease`, this is the time that the lease has left unless it is renewed. A change of
        leader can add to the time. etcd rounds it down to whole seconds.

        Args:
            key: The key.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The remaining seconds, `math.inf` if the key does not expire, or None if it does not exist. The time can be
            0 just before the key is deleted.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> result = await kv.put("session/7", "alive", ttl=600)
            >>> 0 < await kv.get_ttl("session/7") <= 600
            True
        """
        from raftkv.client.sansio.key_ttl import remaining_seconds

        return await remaining_seconds(self._submit_within(timeout), as_bytes(key))

    async def range(
        self,
        key: Bytes | None = None,
        range_end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        limit: int = 0,
        revision: Revision = 0,
        sort_by: SortBy | None = None,
        descending: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        stale: bool = False,
        counted: bool = True,
        timeout: float | None = None,
    ) -> RangeResult:
        """Read a key, a range of keys, or the keys with a prefix, all at one revision.

        The read is linearizable unless `stale` is set. A range that is too large for one answer is read in pages and
        joined. That works only in ascending order of keys: with any other order, check the result's `more`.

        Args:
            key: A single key, or the first key of a range.
            range_end: The end of the range, which is not included. A zero byte means all keys from `key` on.
            prefix: Select all keys with this prefix, instead of `key` and `range_end`.
            limit: The maximum number of keys to return. 0 means no limit.
            revision: Read the keys as they were at this revision. 0 means the current revision.
            sort_by: Sort by "key", "version", "create" (revision), "mod" (revision) or "value". None sorts by key.
            descending: Reverse the order.
            keys_only: Return the keys with empty values.
            count_only: Return only the number of keys.
            counted: Whether to count the keys beyond `limit`. False is faster for a large range, but the result's
                `count` then says nothing about those keys.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline in seconds of each page. None uses the client's timeout.

        Returns:
            The keys in `kvs`, together with `more`, `count` and `revision`.

        Raises:
            Compacted: The revision has been compacted.
            FutureRevision: The cluster has not reached the revision yet.
            InvalidRequest: Neither or both of `key` and `prefix` are given, or another argument is invalid.
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> for name in ("a", "b", "c"):
            ...     result = await kv.put(f"job/{name}", "queued")
            >>> found = await kv.range(prefix="job/", limit=2)
            >>> [pair.key for pair in found.kvs], found.more, found.count
            ([b'job/a', b'job/b'], True, 3)
        """
        command = requests.range_(
            key,
            range_end,
            prefix=prefix,
            limit=limit,
            revision=revision,
            sort_by=sort_by,
            descending=descending,
            keys_only=keys_only,
            count_only=count_only,
            stale=stale,
            counted=counted,
        )
        return await self._range(command, stale, timeout)

    @advises_on_arguments
    async def get_prefix(self, prefix: Bytes, *, stale: bool = False, timeout: float | None = None) -> list[KeyValue]:
        """Read all keys with a prefix, at one revision. Use `scan` if they may not fit in memory.

        Args:
            prefix: The prefix. An empty prefix selects all keys.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline in seconds of each page of a large result. None uses the client's timeout.

        Returns:
            The keys with their values, in ascending order of keys.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return (await self._range(requests.range_(prefix=prefix, stale=stale, counted=False), stale, timeout)).kvs

    async def scan(
        self, prefix: Bytes = b"", *, page_keys: int = PAGE_KEYS, stale: bool = False, timeout: float | None = None
    ) -> AsyncIterator[KeyValue]:
        """Iterate over the keys with a prefix. They are read page by page, all at the revision of the first page.

        Args:
            prefix: The prefix. An empty prefix selects all keys.
            page_keys: The maximum number of keys that one request reads.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline in seconds of each page. None uses the client's timeout.

        Yields:
            Each key with its value, in ascending order of keys.

        Raises:
            Compacted: The revision was compacted during a long scan. Start the scan again.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        pager = Pager(requests.range_(prefix=prefix, stale=stale, counted=False), page_keys)
        while pager.command is not None:
            for kv in pager.feed(await self._read(pager.command, stale, timeout)):
                yield kv

    async def count(self, prefix: Bytes = b"", *, stale: bool = False, timeout: float | None = None) -> int:
        """Count the keys with a prefix.

        Args:
            prefix: The prefix. An empty prefix selects all keys.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The number of keys.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        command = requests.range_(prefix=prefix, count_only=True, stale=stale)
        return (await self._range(command, stale, timeout)).count

    async def _range(self, command: Command, stale: bool, timeout: float | None) -> RangeResult:
        pager = Pager(command)
        kvs: list[KeyValue] = []
        while pager.command is not None:
            kvs += pager.feed(await self._read(pager.command, stale, timeout))
        return pager.result(kvs)
