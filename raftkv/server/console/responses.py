"""How the console writes answers and errors, and the headers of all its responses."""

import json
from typing import Any, Final, Sequence

from aiohttp import web

from raftkv.errors import (
    AuthFailed,
    AuthOldRevision,
    InvalidAuthToken,
    KeyNotFound,
    PermissionDenied,
    RaftKVError,
    UserEmpty,
)
from raftkv.wire.etcd.statuses import status_of

HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; object-src 'none'"
    ),
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
NOT_STORED: Final = {"Cache-Control": "no-store"}

_BY_CLASS: Final[dict[type[RaftKVError], int]] = {
    **dict.fromkeys((AuthFailed, AuthOldRevision, InvalidAuthToken, UserEmpty), 401),
    PermissionDenied: 403,
    KeyNotFound: 404,
}
_BY_GRPC_STATUS: Final = {3: 400, 5: 404, 7: 403, 8: 429, 9: 409, 11: 400, 14: 503, 16: 401}


def json_response(content: Any, status_code: int = 200) -> web.Response:
    text = json.dumps(content, ensure_ascii=False, separators=(",", ":"))
    # A job with non-UTF-8 bytes can contain lone surrogates. UTF-8 cannot encode those, so they are escaped.
    body = text.encode("utf-8", "backslashreplace") + b"\n"
    headers = {"Content-Type": "application/json; charset=utf-8", **NOT_STORED}
    return web.Response(body=body, status=status_code, headers=headers)


def error_response(error: RaftKVError) -> web.Response:
    status_code = _BY_CLASS.get(type(error)) or _BY_GRPC_STATUS.get(status_of(error).number, 500)
    content = {"code": error.code, "message": error.message, "may_have_happened": error.may_have_happened}
    return json_response(content, status_code)


def not_found_response(request: web.BaseRequest) -> web.Response:
    return json_response({"code": "not_found", "message": f"there is nothing at {request.path}"}, 404)


def method_response(request: web.BaseRequest, allowed: Sequence[str]) -> web.Response:
    message = f"{request.path} takes {' and '.join(allowed)}"
    response = json_response({"code": "method_not_allowed", "message": message}, 405)
    response.headers["Allow"] = ", ".join(allowed)
    return response
