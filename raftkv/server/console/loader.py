"""Imports the console at its first request. The import is slow, and most members never need it."""

import asyncio
from importlib import import_module
from typing import TYPE_CHECKING

from aiohttp import web

from raftkv.server.api.local import LocalApi
from raftkv.server.api.reports import MemberReports
from raftkv.server.protocols.http.cors import is_of_console

if TYPE_CHECKING:
    from raftkv.server.console.server import Console


class ConsoleLoader:
    """The console as an HttpHandler (server/protocols/http/server.py)."""

    def __init__(self, api: LocalApi, reports: MemberReports) -> None:
        self._api = api
        self._reports = reports
        self._console: Console | None = None

    def serves(self, request: web.BaseRequest) -> bool:
        """Whether the request is for the console. Programs that ask for `/` get the status instead."""
        if request.path == "/":
            return request.method == "GET" and "text/html" in request.headers.get("Accept", "")
        return is_of_console(request.path)

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer a request that `serves` has accepted."""
        if self._console is None:
            # The import would block the event loop, so it runs in a thread. Meanwhile another request may have created
            # the console.
            module = await asyncio.to_thread(import_module, "raftkv.server.console.server")
            self._console = self._console or module.Console(self._api, self._reports)
        return await self._console.handle(request)
