"""One request to a JSON route: its caller and parameters, and the JSON encoding of names, keys and pages.

Names and keys are arbitrary bytes. An answer has each twice: as readable text, and as a base64 id for use in later
requests.
"""

import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from codecs import getincrementaldecoder
from dataclasses import dataclass
from typing import Any, Final, Iterable, Mapping, TypeAlias

from raftkv.common.printable import printable
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest, RaftKVError
from raftkv.server.console.state import ConsoleState
from raftkv.server.member_client import MemberClient
from raftkv.server.replica.service import Service
from raftkv.wire import builders
from raftkv.wire.identity import Caller

Json: TypeAlias = dict[str, Any]

PAGE_ITEMS: Final = 100
PAGE_ITEMS_MAX: Final = 1_000
PAGE_S: Final = 0.15  # After this time, a search returns the items found so far and a `next` cursor.
COUNT_TIMEOUT_S: Final = 0.1
ALL_KEYS: Final = b"\0", b"\0"  # start and end of the range of all keys


@dataclass(slots=True)
class RouteCall:
    """One request to a JSON route.

    `kv` reads the state that this member has applied. That includes all acknowledged writes, unless `is_stale` is set.
    """

    console: ConsoleState
    caller: Caller
    query: Mapping[str, str]
    body: Json
    is_stale: bool
    kv: MemberClient

    @property
    def limit(self) -> int:
        """The page size, from the query parameter `limit`. Raises InvalidRequest."""
        text = self.query.get("limit", str(PAGE_ITEMS))
        if not (text.isascii() and text.isdigit() and len(text) < 10 and 1 <= int(text) <= PAGE_ITEMS_MAX):
            raise InvalidRequest(f"limit must be a number from 1 to {PAGE_ITEMS_MAX}, not {text!r}")
        return int(text)

    @property
    def after(self) -> bytes:
        """The cursor that the previous page returned as `next`; empty for the first page. Raises InvalidRequest."""
        return from_id(self.query.get("after", ""))

    def time_of(self, revision: Revision) -> float | None:
        """The Unix time at which the revision was applied; None if no member knows it."""
        return self.console.reports.time_of(revision, time.time())

    async def count(self, *ranges: tuple[bytes, bytes]) -> int | None:
        """The number of keys in these ranges; None if counting takes too long and continues in the background."""

        async def count() -> int:
            return sum([(await self.kv.range(*bounds, count_only=True)).count for bounds in ranges])

        return await self.console.within(COUNT_TIMEOUT_S, ("count", self.caller, ranges), count)


def may_read(service: Service, caller: Caller, key: bytes, range_end: bytes = b"") -> bool:
    """Whether the user may read the key, or the range up to `range_end`."""
    try:
        service.access.check(builders.range_(key, range_end) if range_end else builders.get(key), *caller)
    except RaftKVError:
        return False
    return True


def page(items: Iterable[Json], following: bytes | None, total: int | None) -> Json:
    """The JSON for one page of a list. `following` is where the next page starts, or None on the last page."""
    return {"items": list(items), "next": None if following is None else to_id(following), "total": total}


def to_id(data: bytes) -> str:
    """Bytes as text for URLs: URL-safe base64 without padding."""
    return urlsafe_b64encode(data).rstrip(b"=").decode()


def from_id(text: str) -> bytes:
    """The bytes that `to_id` has encoded. Raises InvalidRequest."""
    try:
        data = urlsafe_b64decode(text + "=" * (-len(text) % 4))
    except ValueError:
        data = b""
    if to_id(data) != text:
        raise InvalidRequest(f"{text!r} is not the id of something: ids are URL-safe base64 without padding")
    return data


def split_kind(data: bytes, *kinds: str) -> tuple[str, bytes]:
    """The kind and the name in a decoded id, KIND:NAME. Anything else is a name of the first of the `kinds`."""
    kind, colon, name = data.partition(b":")
    text = kind.decode(errors="replace")
    return (text, name) if colon and text in kinds else (kinds[0], data)


def readable(data: bytes) -> str:
    """Bytes as text, escaped as the command line prints them."""
    return printable(data.decode("utf-8", "backslashreplace"))


def text_or_none(data: bytes, *, is_cut: bool = False) -> str | None:
    """The bytes as text; None if they are not UTF-8. With `is_cut`, they may end within a character."""
    try:
        return getincrementaldecoder("utf-8")().decode(data, final=not is_cut)
    except UnicodeDecodeError:
        return None


def lease_name(lease: int) -> str | None:
    """The id of a lease, as etcdctl writes it; None for 0."""
    return f"{lease:016x}" if lease else None
