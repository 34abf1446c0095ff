"""Reads a request for /kv/KEY: the key, the TTL, the conditions and the value. server/http_keys.py carries it out.

A part of a request that would change its meaning is used or refused, never ignored. No error quotes a header, the query
or the body, because each of them can hold a value by mistake.
"""

import asyncio
import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote_to_bytes

from aiohttp import web
from aiohttp.http import HttpProcessingError

from raftkv.common.durations import parse_duration
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest, KeyEmpty, ValueTooLarge
from raftkv.errors.base import how_to_raise
from raftkv.server.protocols.http.cors import KEYS_PATH
from raftkv.server.protocols.http.received_bytes import check_received, expect_body

BODY_TIMEOUT_S: Final = 30.0
TAGS_MAX: Final = 32

_TAG: Final = re.compile(r'(?P<weak>W/)?(?P<quote>"?)(?P<revision>[1-9][0-9]{0,17})(?P=quote)')
_ANY_TAG: Final = re.compile(r'(W/)?"[^"]*"')
_LIST_ITEM: Final = re.compile(r'(?:"[^"]*"|[^,])+')

# What to write instead of the parameters of Consul and of etcd's API v2, and of the options of the command line.
_INSTEAD_OF_PARAMETER: Final = {
    **dict.fromkeys(
        ("cas", "prevIndex", "prevExist", "if-revision", "if-absent"),
        "send the header 'If-Match: \"REVISION\"', or 'If-None-Match: *' for a key that must not exist",
    ),
    **dict.fromkeys(("raw", "value"), "leave it out, because the body is always the raw value"),
    **dict.fromkeys(
        ("recurse", "recursive", "keys", "prefix"),
        "this route is for one key, so use `raftkv get --prefix` or `raftkv del --prefix`",
    ),
    **dict.fromkeys(("index", "wait"), "use `raftkv watch`"),
    **dict.fromkeys(("acquire", "release"), "use `raftkv lock`"),
    **dict.fromkeys(("consistent", "stale"), "leave it out, because each read is linearizable"),
    "token": "log in with the header Authorization (curl -u)",
}
_INSTEAD_OF_HEADER: Final = {
    "Content-Range": "send the whole value",
    "If-Unmodified-Since": "send If-Match with the key's ETag",
    "ETag": "send the ETag in If-Match",
}


@dataclass(frozen=True, slots=True)
class Tags:
    """The ETags of If-Match or If-None-Match. No revisions stand for `*`."""

    revisions: tuple[Revision, ...]

    def match(self, revision: Revision) -> bool:
        """Whether a key with this mod_revision matches. A missing key has revision 0, and never does."""
        return revision in self.revisions if self.revisions else revision > 0


@dataclass(frozen=True, slots=True)
class KeyRequest:
    """What the head of a request asks for."""

    key: bytes
    ttl_s: float | None
    reads_ttl: bool
    if_match: Tags | None
    if_none_match: Tags | None


def read_head(request: web.BaseRequest) -> KeyRequest:
    """Read all but the body. Raises InvalidRequest."""
    ttl_s = _read_query(request)  # This comes first, because /kv/?recurse has better advice than "the key is empty".
    if request.method in ("PUT", "DELETE"):
        for name, advice in _INSTEAD_OF_HEADER.items():
            if name in request.headers:
                raise InvalidRequest(f"a write does not take the header {name}: {advice}")
    key, if_match, if_none_match = (
        _read_key(request),
        _read_tags(request, "If-Match"),
        _read_tags(request, "If-None-Match"),
    )
    reads_ttl = ttl_s is None and "ttl" in request.query
    if reads_ttl and (if_match or if_none_match):
        raise InvalidRequest("the remaining time has no ETag: leave out If-Match and If-None-Match")
    return KeyRequest(key, ttl_s, reads_ttl, if_match, if_none_match)


def _read_key(request: web.BaseRequest) -> bytes:
    # `request.path` would not do: it gives the same text for %FF and %25FF.
    text = request.rel_url.raw_path[len(KEYS_PATH) :]
    if not text:
        raise KeyEmpty("the key is empty: write /kv/KEY, or list keys with `raftkv get --prefix`")
    if "#" in request.raw_path or re.search("%(?![0-9A-Fa-f]{2})", text):
        raise InvalidRequest("the key is not percent-encoded: write % as %25, and # as %23")
    return unquote_to_bytes(text.encode(errors="surrogateescape"))


def _read_query(request: web.BaseRequest) -> float | None:
    """The TTL of a PUT in seconds. `ttl` is the only parameter, and a read has it without a value."""
    query = request.query
    for name in query:
        if name in _INSTEAD_OF_PARAMETER:
            raise InvalidRequest(f"there is no parameter {name}: {_INSTEAD_OF_PARAMETER[name]}")
    if "?" not in request.raw_path:
        return None
    if set(query) != {"ttl"}:
        raise InvalidRequest("the only parameter is ttl, as in ?ttl=30s; write a ? in a key as %3F")
    if request.method in ("GET", "HEAD") and query.getall("ttl") == [""]:
        return None
    if request.method != "PUT" or len(query) > 1:
        raise InvalidRequest("only PUT takes ?ttl=DURATION, and only once; GET with ?ttl reads the remaining time")
    ttl_s = parse_duration(query["ttl"])
    if not ttl_s:
        raise InvalidRequest("ttl is not a duration above 0, such as 30, 30s, 10m, 1h30m or 7d")
    return ttl_s


def _read_tags(request: web.BaseRequest, name: str) -> Tags | None:
    if name not in request.headers:
        return None
    items = _LIST_ITEM.findall(",".join(request.headers.getall(name)))
    # Empty items do not count (RFC 9110, 5.6.1.2). An empty list is refused, because it comes from an unset variable.
    texts = [text for item in items if (text := item.strip(" \t"))] or [""]
    if texts == ["*"]:
        return Tags(())
    if len(texts) > TAGS_MAX:
        raise InvalidRequest(f"{name} has more than {TAGS_MAX} ETags: send fewer")
    revisions = []
    for text in texts:
        tag = _TAG.fullmatch(text)
        if tag is None:
            # A cache may send a tag that a proxy has changed, such as "7-gzip". It matches no revision, so a read gets
            # the value. A write would lose its condition.
            if name == "If-None-Match" and request.method in ("GET", "HEAD") and _ANY_TAG.fullmatch(text):
                continue
            raise InvalidRequest(
                f'{name} must be * or the ETag of the key, which is a revision such as "7"; '
                "for a key that must not exist, send 'If-None-Match: *'"
            )
        # A weak tag never satisfies If-Match (RFC 9110, 13.1.1). With 412, a loop would retry for ever.
        if tag["weak"] and name == "If-Match":
            raise InvalidRequest("If-Match takes no weak ETag: leave out the W/, which a proxy may have added")
        revisions.append(int(tag["revision"]))
    return Tags(tuple(revisions)) if revisions else None


async def read_value(request: web.BaseRequest, bytes_max: int) -> bytes:
    """Read the body, which only PUT may have. Raises InvalidRequest, or Overloaded if the buffers are full."""
    # aiohttp would unpack some encodings and pass others on, and no later GET could tell which.
    for name, plain in (("Content-Encoding", "identity"), ("Transfer-Encoding", "chunked")):
        if any(encoding.lower() != plain for encoding in request.headers.getall(name, ())):
            raise InvalidRequest(f"a value is stored as it is sent: leave out the header {name}")

    def check_size(size_bytes: int) -> None:
        if size_bytes and request.method != "PUT":
            raise InvalidRequest(f"{request.method} takes no body: write a value with PUT")
        if size_bytes > bytes_max:
            raise ValueTooLarge(
                f"the value has more than {bytes_max} bytes (value_bytes_max); {how_to_raise('value_bytes_max')}"
            )

    check_size(request.content_length or 0)
    if not request.content.is_eof():
        await expect_body(request)
    value = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            while part := await request.content.readany():
                value += part
                check_size(len(value))
    except TimeoutError:
        raise InvalidRequest(f"the body was not complete within {BODY_TIMEOUT_S:g} s") from None
    except (HttpProcessingError, web.RequestPayloadError):
        raise InvalidRequest("the body is cut short, or its chunks are malformed") from None
    check_received(request)
    # An HTTP parser may take the body after an Upgrade header for the next protocol's data, and report an empty body.
    if (
        not value
        and "Upgrade" in request.headers
        and (request.content_length or "Transfer-Encoding" in request.headers)
    ):
        raise InvalidRequest("the body was not received: send it without the header Upgrade (curl --http1.1)")
    return bytes(value)
