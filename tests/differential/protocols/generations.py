"""Where builds of etcd disagree with each other, so that raftkv cannot answer like all of them.

etcd 3.5 is built with version 1 of the library grpc-gateway. etcd 3.6 and Debian's builds of 3.5 have version 2, and a
newer gRPC. They differ in the form of errors, and in requests that are not quite valid.
"""

from functools import cache
from pathlib import Path

import pytest

from raftkv_jepsen.machines.etcd_program import binary

ONLY_FIRST_REFUSES = {("/kv/range", f'{{"key":"YQ==",{field}}}') for field in ('"limit":1.0', '"limit":1e3')}
"""raftkv accepts these, as the second generation does."""

LIKE_THE_FIRST = {
    # raftkv accepts these, and the second generation refuses them.
    *(
        ("/kv/range", f'{{"key":"YQ==",{field}}}')
        for field in ('"limit":" 1"', '"key":"Yg=="', '"range_end":"Yg==\\n"')
    ),
    ("/kv/txn", '{"success":[{"request_put":{"key":"YQ=="},"request_range":{"key":"YQ=="}}]}'),
    ("metadata that is not base64",),
    # raftkv refuses these, and the second generation accepts them. docs/reference/etcd-compat.md has the reasons.
    *(("/kv/range", f'{{"key":"YQ==","sort_order":"{name}"}}') for name in ("NOPE", "2")),
    *(("/kv/range", f'{{"key":"YQ==","range_end":"{text}"}}') for text in ("YQ", "Y-_=")),
    # The second generation sends nothing on a stream without a valid message.
    *(("/lease/keepalive", body) for body in ("", "{", '{"ID":"x"}')),
    ("/watch", "["),
    # Both refuse these, with another text or status.
    ("/kv/range", "null"),
    ("/kv/txn", '{"compare":[null]}'),
    *((path, "{}") for path in ("/maintenance/nothing", "/nothing", "/kv/range/")),
    ("POST", "/v3beta/kv/nothing", "{}"),
    ("GET", "/v3/kv/range", ""),
    ("PUT", "/v3/kv/range", "{}"),
    ("DELETE", "/v3/kv/range", ""),
    ("half of the five bytes",),
    ("a bad message in a stream",),
}


@cache
def is_second_generation() -> bool:
    """Whether the etcd under test is. Its version does not say so, but the program has its functions' names."""
    return b"runtime.DefaultRoutingErrorHandler" in Path(binary()).read_bytes()


def skip_if_disputed(*case: str) -> None:
    """Skip a case, given as the parameters of its test, in which raftkv answers like the other generation."""
    if case in (LIKE_THE_FIRST if is_second_generation() else ONLY_FIRST_REFUSES):
        pytest.skip("raftkv answers like etcd with the other version of grpc-gateway")


def with_error_field(error: dict) -> dict:
    """raftkv and the first generation repeat an error's `message` as `error`. The second generation does not."""
    return {"error": error["message"], **error} if is_second_generation() else error
