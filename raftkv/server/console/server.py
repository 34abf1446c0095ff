"""Answers the requests of the console: its files, and the JSON routes below /api/v1/.

A route is a coroutine function that gets the RouteCall and the variable parts of the path, and returns a JSON object.
"""

import asyncio
from typing import Awaitable, Callable, Final, Mapping, TypeAlias

from aiohttp import web

from raftkv.errors import InvalidAuthToken, InvalidRequest, NoQuorum, RaftKVError
from raftkv.server.api.local import LocalApi
from raftkv.server.api.reports import MemberReports
from raftkv.server.console import (
    celery,
    cluster,
    events,
    failures,
    job_usage,
    jobs,
    keys,
    locks,
    pools,
    runs,
    sweeps,
    workers,
)
from raftkv.server.console.call import Json, RouteCall
from raftkv.server.console.files import file_response
from raftkv.server.console.responses import HEADERS, error_response, json_response, method_response, not_found_response
from raftkv.server.console.session import BrowserSession
from raftkv.server.console.state import ConsoleState
from raftkv.server.member_client import MemberClient
from raftkv.server.protocols.http.json_body import read_json
from raftkv.wire.identity import Caller

API: Final = "/api/v1/"
CATCH_UP_TIMEOUT_S: Final = 1.0

Route: TypeAlias = Callable[..., Awaitable[Json]]

# The routes that need no login, by their path below /api/v1/.
SESSION_ROUTES: Final[dict[str, Mapping[str, Route]]] = {
    "session": {"GET": BrowserSession.describe},
    "login": {"POST": BrowserSession.log_in},
    "logout": {"POST": BrowserSession.log_out},
}
# The routes not in SESSION_ROUTES, by their path below /api/v1/. A star matches any one path segment.
ROUTES: Final[dict[str, Mapping[str, Route]]] = {
    "cluster": {"GET": cluster.show},
    "charts": {"GET": cluster.charts},
    "usage": {"GET": cluster.usage},
    "keys": {"GET": keys.list_},
    "keys/*": {"GET": keys.show},
    "locks": {"GET": locks.list_},
    "locks/*": {"GET": locks.show},
    "queues": {"GET": jobs.list_queues},
    "queues/*": {"GET": jobs.show_queue},
    "queues/*/failures": {"GET": failures.list_},
    "queues/*/sweeps/*": {"GET": sweeps.show},
    "queues/*/jobs": {"GET": jobs.list_},
    "queues/*/jobs/*": {"GET": jobs.show, "POST": jobs.change},
    "queues/*/jobs/*/log": {"POST": jobs.read_log},
    "job-usage": {"GET": job_usage.show},
    "workers": {"GET": workers.list_},
    "workers/*": {"GET": workers.show, "POST": workers.change},
    "pools": {"GET": pools.list_},
    "pools/*": {"GET": pools.show},
    "runs": {"GET": runs.list_},
    "runs/*": {"GET": runs.show},
    "celery": {"GET": celery.list_},
    "celery/*": {"GET": celery.show},
}


class Console:
    """The console of one member."""

    def __init__(self, api: LocalApi, reports: MemberReports) -> None:
        self._state = ConsoleState(api, reports)

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer a request for a file or a route."""
        if not request.path.startswith("/api/"):
            response: web.StreamResponse = file_response(request)
        else:
            session = BrowserSession(self._state.api, request)
            try:
                response = await self._answer(request, session)
            except RaftKVError as error:
                response = error_response(error)
            session.finish(response)
        if not response.prepared:
            response.headers.update(HEADERS)
        return response

    async def _answer(self, request: web.BaseRequest, session: BrowserSession) -> web.StreamResponse:
        path = request.path.removeprefix(API)
        if path == "events":
            if request.method != "GET":
                return method_response(request, ["GET"])
            return await events.serve(self._state, request, await session.caller(), session.has_ended)
        methods, parts = find_route(path)
        if not methods:
            return not_found_response(request)
        route = methods.get(request.method)
        if route is None:
            return method_response(request, list(methods))
        body: Json = {}
        if request.method == "POST":
            session.check_change()
            body = await _read_body(request)
        if path in SESSION_ROUTES:
            return json_response(await route(session, body))
        call = await self._begin(request, await session.caller(), body)
        if session.has_ended():  # Catching up has applied a logout that another member has acknowledged.
            raise InvalidAuthToken()
        return json_response(await route(call, *parts) | {"stale": call.is_stale})

    async def _begin(self, request: web.BaseRequest, caller: Caller, body: Json) -> RouteCall:
        """Catch up with the leader and make the RouteCall. Raises NoQuorum for a POST if catching up fails."""
        is_change, is_stale = request.method == "POST", not await self._catch_up()
        if is_change and is_stale:
            raise NoQuorum("this member cannot reach a majority of the cluster, so nothing can be changed here")
        kv = MemberClient(self._state.api, caller, reads_here=not is_change)
        return RouteCall(self._state, caller, request.query, body, is_stale, kv)

    async def _catch_up(self) -> bool:
        """Wait until all acknowledged writes are applied here. Returns False without a leader or a majority."""
        if not self._state.api.view.knows_leader:
            return False
        try:
            async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                await self._state.api.view.read(serializable=False)
        except (RaftKVError, TimeoutError):
            return False
        return True


def find_route(path: str) -> tuple[Mapping[str, Route], list[str]]:
    """The routes of a path by method, and the path segments that matched a `*`."""
    parts = path.split("/")
    for template, methods in (SESSION_ROUTES | ROUTES).items():
        names = template.split("/")
        if len(names) == len(parts) and all(name in ("*", part) for name, part in zip(names, parts, strict=True)):
            return methods, [part for name, part in zip(names, parts, strict=True) if name == "*"]
    return {}, []


async def _read_body(request: web.BaseRequest) -> Json:
    """The JSON object in the body. Raises InvalidRequest."""
    if not request.body_exists:
        return {}
    if request.content_type != "application/json":
        raise InvalidRequest("the body must be application/json")
    body = await read_json(request)
    if not isinstance(body, dict):
        raise InvalidRequest("the body must be a JSON object")
    return body
