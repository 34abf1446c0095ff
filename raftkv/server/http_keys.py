"""Plain HTTP for one key: GET, HEAD, PUT and DELETE of /kv/KEY, with the raw value as the body (docs/http.md).

The ETag is the key's mod_revision. Requests are parsed in protocols/http/key_request.py. Writes use the client's code
for conditions and TTLs, and LocalApi forwards them to the leader.
"""

from functools import partial
from typing import Any, Final

from aiohttp import web

from raftkv import errors
from raftkv.client.results import key_value_or_none
from raftkv.client.sansio import requests
from raftkv.client.sansio.key_ttl import remaining_seconds
from raftkv.client.sansio.key_writes import delete_key, put_key, revision_is
from raftkv.common.durations import plain_number
from raftkv.common.units import Revision
from raftkv.server.api.local import LocalApi
from raftkv.server.protocols.budgets.answers import AnswerBudget
from raftkv.server.protocols.http.auth import BASIC_CHALLENGE, caller_of
from raftkv.server.protocols.http.cors import KEYS_PATH
from raftkv.server.protocols.http.key_request import KeyRequest, read_head, read_value
from raftkv.server.protocols.http.large_body import LargeBody
from raftkv.server.protocols.http.server import error_response
from raftkv.server.replica.reads import LARGE_ANSWER_BYTES
from raftkv.server.transport.addresses import remote_address, split_address
from raftkv.server.transport.tls import common_name_of
from raftkv.wire import builders, causes
from raftkv.wire.commands import COMPARE_MOD, NOT_EQUAL
from raftkv.wire.identity import ANONYMOUS, Caller, at_address
from raftkv.wire.layouts import GetAnswer, view

METHODS: Final = ("GET", "HEAD", "PUT", "DELETE")
CONSUL_PATH: Final = "/v1/kv/"

# Values share their origin with the console. If a browser ran one, its writer could act as the console's user.
_HEADERS: Final = {
    "Cache-Control": "no-store, no-transform",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'; sandbox",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}

# The first row that fits an error counts.
_STATUSES: Final[dict[int, tuple[type[errors.RaftKVError], ...]]] = {
    401: (errors.AuthFailed, errors.AuthOldRevision, errors.InvalidAuthToken, errors.UserEmpty),
    403: (errors.PermissionDenied,),
    404: (errors.KeyNotFound,),
    413: (errors.ValueTooLarge, errors.RequestTooLarge),
    400: (errors.InvalidRequest,),
    429: (errors.Overloaded, errors.NoSpace, errors.TooManyLeases),
}


class HttpKeys:
    """The route /kv/KEY as an HttpHandler (server/protocols/http/server.py)."""

    def __init__(self, api: LocalApi, answer_budget: AnswerBudget) -> None:
        self._api = api
        self._answer_budget = answer_budget

    def serves(self, request: web.BaseRequest) -> bool:
        """Whether the request is for a key. Consul's path counts, because its clients take 404 for a missing key."""
        return f"{request.path}/".startswith((KEYS_PATH, CONSUL_PATH))

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer a request that `serves` has accepted."""
        try:
            response = await self._answer(request)
        except errors.RaftKVError as error:
            response = _failure(error)
        response.headers.update(_HEADERS)
        if not request.content.is_eof():
            response.force_close()  # The client's next request could be taken for the rest of the refused body.
        return response

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        if not request.rel_url.raw_path.startswith(KEYS_PATH):
            raise errors.InvalidRequest("the path of a key is /kv/KEY, and the body is its raw value")
        if request.method not in METHODS:
            message = f"/kv/KEY takes {', '.join(METHODS)}: write a value with `curl -X PUT --data-binary VALUE`"
            response = error_response(405, "method_not_allowed", message)
            response.headers["Allow"] = ", ".join(METHODS)
            return response
        asked, address = read_head(request), remote_address(request.transport)
        caller = at_address(await self._caller(request, address), address)
        value = await read_value(request, self._api.limits.value_bytes_max)
        try:
            if asked.reads_ttl:
                return await self._read_ttl(asked.key, caller)
            if request.method in ("GET", "HEAD"):
                return await self._read(request, asked, caller)
            host = split_address(address)[0] if address else ""
            self._api.service.writers.count(caller.user, host, len(asked.key) + len(value), 1)
            return await self._write(asked, value if request.method == "PUT" else None, caller)
        except errors.PermissionDenied as error:
            if causes.cause_of(error) == causes.NO_KEY_PERMISSION:
                rights, key = _needed_rights(request.method, asked), asked.key.decode(errors="backslashreplace")
                error.args = (f"user {caller.user!r} has no permission to {rights} {key!r}", *error.args[1:])
            raise

    async def _caller(self, request: web.BaseRequest, address: str) -> Caller:
        """The user who sent the request. Its rights are checked with each command. Raises RaftKVError."""
        access = self._api.service.access
        if not access.is_on:
            return ANONYMOUS
        # A page must bring a login of its own. The browser's certificate does not count, nor the console's cookie.
        certificate_name = "" if "Origin" in request.headers else common_name_of(request.transport)
        authorization = request.headers.get("Authorization")
        if authorization is None and not certificate_name:
            raise errors.UserEmpty("this cluster needs a login: use `curl -u NAME`, or `--netrc-file` in a script")
        caller = await caller_of(self._api.authenticator, authorization, certificate_name, address)
        access.check_caller(*caller)
        return caller

    async def _read(self, request: web.BaseRequest, asked: KeyRequest, caller: Caller) -> web.Response:
        found = key_value_or_none(view(GetAnswer, await self._api.execute(requests.get(asked.key), caller)).kv)
        if found is None:
            raise errors.KeyNotFound("the key does not exist")
        if asked.if_match and not asked.if_match.match(found.mod_revision):
            return _condition_failed(found.mod_revision)
        if asked.if_none_match and asked.if_none_match.match(found.mod_revision):
            return web.Response(status=304, headers=_etag(found.mod_revision))
        is_large = request.method == "GET" and len(found.value) > LARGE_ANSWER_BYTES
        body = LargeBody([found.value], request, self._answer_budget) if is_large else found.value
        length = {"Content-Length": str(len(found.value))}  # For HEAD, aiohttp would leave out a length of 0.
        return web.Response(body=body, headers=_value_headers(found.value) | _etag(found.mod_revision) | length)

    async def _read_ttl(self, key: bytes, caller: Caller) -> web.Response:
        remaining_s = await remaining_seconds(partial(self._api.execute, caller=caller), key)
        if remaining_s is None:
            raise errors.KeyNotFound("the key does not exist")
        return web.Response(text=f"{plain_number(remaining_s)}\n")

    async def _write(self, asked: KeyRequest, value: bytes | None, caller: Caller) -> web.Response:
        """Put the value, or delete the key if it is None."""
        submit = partial(self._api.execute, caller=caller)
        # A transaction has no "or". So the oldest revision of If-Match is tried first, and another one only if the key
        # turns out to have it.
        listed = asked.if_match.revisions if asked.if_match else ()
        expected = min(listed, default=0)
        while True:
            conditions = _conditions(asked, expected)
            if value is None:
                outcome = await delete_key(submit, asked.key, conditions)
            else:
                outcome = await put_key(submit, asked.key, value, conditions, ttl=asked.ttl_s)
            if outcome.succeeded:
                break
            if outcome.found_revision <= expected or outcome.found_revision not in listed:
                return _condition_failed(outcome.found_revision)
            expected = outcome.found_revision
        if value is None and not outcome.deleted:
            raise errors.KeyNotFound("the key does not exist")
        return web.Response(status=204, headers={} if value is None else _etag(outcome.revision))


def _conditions(asked: KeyRequest, expected: Revision) -> list[list[Any]]:
    """The comparisons of a write. `expected` is one revision of If-Match, or 0 for `*`."""
    revision_is_not = partial(builders.compare, NOT_EQUAL, COMPARE_MOD, asked.key)
    conditions = []
    if asked.if_match:
        conditions.append(revision_is(asked.key, expected) if expected else revision_is_not(0))
    if asked.if_none_match:
        conditions += list(map(revision_is_not, asked.if_none_match.revisions)) or [revision_is(asked.key, 0)]
    return conditions


def _needed_rights(method: str, asked: KeyRequest) -> str:
    if method in ("GET", "HEAD"):
        return "read"
    return "read and write" if asked.if_match or asked.if_none_match else "write"


def _value_headers(value: bytes) -> dict[str, str]:
    """Browsers render nothing of this type. Without a charset, clients would guess the encoding of a text."""
    try:
        value.decode()
        charset = "; charset=utf-8"
    except UnicodeDecodeError:
        charset = ""
    return {"Content-Type": f"application/octet-stream{charset}", "Content-Disposition": "attachment"}


def _etag(revision: Revision) -> dict[str, str]:
    return {"ETag": f'"{revision}"'} if revision else {}


def _condition_failed(revision: Revision) -> web.Response:
    state = f"has revision {revision}" if revision else "does not exist"
    response = error_response(412, "precondition_failed", f"the condition does not hold: the key {state}")
    response.headers.update(_etag(revision))
    return response


def _failure(error: errors.RaftKVError) -> web.Response:
    # An unknown outcome has a status of its own, so that a script need not parse the body.
    if error.may_have_happened:
        return error_response(504, error.code, error.message, may_have_happened=True)
    if isinstance(error, (errors.OutcomeUnknown, errors.LeadershipLost)):
        # Only a step before the write is uncertain, such as the grant of its lease.
        error = errors.Unreachable("the leader changed or did not answer, and the key is unchanged: try again")
    status = next((status for status, classes in _STATUSES.items() if isinstance(error, classes)), 503)
    response = error_response(status, error.code, error.message)
    if status == 401:
        response.headers["WWW-Authenticate"] = BASIC_CHALLENGE
    return response
