"""CORS headers of all HTTP responses: pages of any origin may read them, as with etcd's default.

The exceptions are /members, because a POST there changes the cluster, and the console with its JSON routes.
"""

from typing import Final

from aiohttp import web

CORS_HEADERS: Final = {
    "Access-Control-Allow-Headers": "accept, content-type, authorization",
    "Access-Control-Allow-Methods": "POST, GET, OPTIONS, PUT, DELETE",
    "Access-Control-Allow-Origin": "*",
}
SERVER: Final = {"Server": "raftkv"}  # replaces aiohttp's header, which tells the versions of Python and of aiohttp
SAME_ORIGIN_PATHS: Final = frozenset({"/", "/members"})


def is_of_console(path: str) -> bool:
    """Whether the path belongs to the web console. `/` does not count, although browsers get the console there."""
    return path.startswith(("/api/", "/console/")) or path == "/console"


def is_same_origin_only(path: str) -> bool:
    """Whether pages of other origins must not read the response."""
    return path in SAME_ORIGIN_PATHS or is_of_console(path)


def is_preflight(request: web.BaseRequest) -> bool:
    """Whether this is a CORS preflight request for a path that other origins may use."""
    return request.method == "OPTIONS" and not is_same_origin_only(request.path)


def with_cors(request: web.BaseRequest, response: web.StreamResponse) -> web.StreamResponse:
    """Add the CORS headers to the response, unless its headers were sent already."""
    if not response.prepared:
        response.headers.update(SERVER if is_same_origin_only(request.path) else {**CORS_HEADERS, **SERVER})
    return response
