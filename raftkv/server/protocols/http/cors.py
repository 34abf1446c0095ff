"""Decides which requests of web pages are served, on all HTTP ports, and which CORS headers the responses get.

A browser lets any page send requests to any address. So a request from a page of another origin is refused, unless the
setting `cors` allows that origin. A page can also point its own host name at this member (DNS rebinding), and then has
the same origin. A certificate or a login stops that. Without both, browsers must use a name of this member, or one in
`host_whitelist`. Other programs may use any name. The rules rely only on headers that a page cannot forge or remove.
"""

import ipaddress
import socket
from dataclasses import dataclass
from typing import Callable, Final, Mapping

from aiohttp import web

from raftkv.server.config.config import DaemonConfig

ALL: Final = "*"
SERVER: Final = {"Server": "raftkv"}  # replaces aiohttp's header, which tells the versions of Python and of aiohttp
CHANGE_HEADER: Final = "X-Raftkv-Change"  # The console's pages send it with each POST (console/session.py).
SAME_ORIGIN_PATHS: Final = frozenset({"/", "/members"})
KEYS_PATH: Final = "/kv/"
SHOWN_CHARACTERS_MAX: Final = 100

_CORS_HEADERS: Final = {
    "Access-Control-Allow-Headers": "accept, content-type, authorization",
    "Access-Control-Allow-Methods": "POST, GET, OPTIONS, PUT, DELETE",
}
_CORS_HEADERS_OF_KEYS: Final = {
    "Access-Control-Allow-Headers": "accept, content-type, authorization, if-match, if-none-match",
    "Access-Control-Allow-Methods": "GET, HEAD, PUT, DELETE",
    "Access-Control-Expose-Headers": "ETag",
}


@dataclass(frozen=True, slots=True)
class BrowserPolicy:
    """The origins and host names that one port allows. `has_users()` says whether the port asks for a login now."""

    origins: frozenset[str] = frozenset()
    hosts: frozenset[str] = frozenset()
    has_users: Callable[[], bool] = lambda: False

    @classmethod
    def of(cls, config: DaemonConfig, has_users: Callable[[], bool] = lambda: False) -> "BrowserPolicy":
        """The policy for a member's settings."""
        machine = socket.gethostname()
        addresses = (config.advertise, config.advertise_peer, *config.listen, *config.listen_metrics)
        own = {_host_of(name) for name in (config.name, machine, machine.partition(".")[0], *addresses)}
        # A wildcard in `listen` is no name, and must not allow all names.
        return cls(
            frozenset(config.cors), frozenset({*(own - {ALL}), *map(_host_of, config.host_whitelist)}), has_users
        )

    def refusal(self, request: web.BaseRequest) -> str | None:
        """Why the request must not reach any route; None if it may."""
        origin = _foreign_origin(request)
        if origin is not None and ALL not in self.origins:
            if origin not in self.origins:
                return (
                    f"a page of the origin {_shown(origin)} may not use this member: "
                    "to allow it, add the origin to the setting cors (host names go into host_whitelist)"
                )
            if is_same_origin_only(request.path):
                return f"the setting cors allows the origin {_shown(origin)}, but not for the console and /members"
        if request.path.startswith(KEYS_PATH) and _is_foreign_without_origin(request.headers):
            return "a page of another origin may not embed a key or link to it: use fetch(), and the setting cors"
        if _is_from_browser(request.headers) and not (request.secure or self.has_users()):
            host = _host_of(request.headers.get("Host", ""))
            if not (ALL in self.hosts or host in self.hosts or _cannot_be_rebound(host)):
                return (
                    f"this port has no login and no TLS, so a browser may not reach it under the name {_shown(host)}: "
                    "use its IP address, or add the name to the setting host_whitelist (origins of pages go into cors)"
                )
        return None

    def headers(self, request: web.BaseRequest) -> Mapping[str, str]:
        """The headers of each response of the client port. They never allow a page to use cookies."""
        if not self.origins or is_same_origin_only(request.path):
            return SERVER
        cors = _CORS_HEADERS_OF_KEYS if request.path.startswith(KEYS_PATH) else _CORS_HEADERS
        if ALL in self.origins:
            return {**cors, "Access-Control-Allow-Origin": ALL, **SERVER}
        origin = request.headers.get("Origin", "")
        allowed = {**cors, "Access-Control-Allow-Origin": origin} if origin in self.origins else {}
        return {**allowed, "Vary": "Origin", **SERVER}


DEFAULT_POLICY: Final = BrowserPolicy()


def is_of_console(path: str) -> bool:
    """Whether the path belongs to the web console. `/` does not count, although browsers get the console there."""
    return path.startswith(("/api/", "/console/")) or path == "/console"


def is_same_origin_only(path: str) -> bool:
    """Whether no page of another origin may read the response, or pass a preflight, whatever `cors` says."""
    return path in SAME_ORIGIN_PATHS or is_of_console(path)


def is_preflight(request: web.BaseRequest) -> bool:
    """Whether this is a CORS preflight request for a path that other origins may use."""
    return request.method == "OPTIONS" and not is_same_origin_only(request.path)


def _foreign_origin(request: web.BaseRequest) -> str | None:
    """The origin of the page that sent the request, if that is not the origin to which the browser sent it."""
    headers = request.headers
    origin = headers.get("Origin")
    # A request without Origin is a program's, or a GET whose response only a page of the same origin can read.
    if origin is None or origin == "null":
        return origin
    # Browsers make the comparison themselves, but only for HTTPS and loopback.
    if (site := headers.get("Sec-Fetch-Site")) is not None:
        return None if site == "same-origin" else origin
    # The schemes are not compared, because a proxy may have terminated the browser's TLS.
    if origin.lower().partition("://")[2] == headers.get("Host", "").lower() != "":
        return None
    return None if _may_be_console_behind_proxy(request) else origin


def _is_foreign_without_origin(headers: Mapping[str, str]) -> bool:
    """Whether this is a script, image, frame or link of a foreign page. The browser adds its cached login to those."""
    return "Origin" not in headers and headers.get("Sec-Fetch-Site", "none") not in ("same-origin", "none")


def _may_be_console_behind_proxy(request: web.BaseRequest) -> bool:
    """Whether this is one of the two requests of the console that have an Origin, which a proxy's Host differs from."""
    if request.method == "POST":
        # A page of another origin can send this header only after a preflight, and none passes for these paths.
        return request.path.startswith("/api/") and CHANGE_HEADER in request.headers
    # Chromium sends Origin when it loads a module. The scripts are the same in every installation.
    return request.method == "GET" and request.path.startswith("/console/") and request.path.endswith(".js")


def _is_from_browser(headers: Mapping[str, str]) -> bool:
    agent = headers.get("User-Agent", "")
    if "Sec-Fetch-Site" in headers or (agent.startswith("Mozilla/") and "PowerShell/" not in agent):
        return True
    # Some browsers let a page replace User-Agent, but never for a WebSocket, where libraries send Origin as well.
    if "Upgrade" in headers:
        return False
    # Such a page cannot remove Origin from a POST, nor Accept-Language from any request. The fetch() of Node and Deno
    # sends the latter too, but with Sec-Fetch-Mode or Brotli, which browsers only send together with Sec-Fetch-Site.
    is_runtime = "Sec-Fetch-Mode" in headers or "br" in headers.get("Accept-Encoding", "")
    return "Origin" in headers or ("Accept-Language" in headers and not is_runtime)


def _host_of(authority: str) -> str:
    """HOST or HOST:PORT as a host in lower case, without brackets and a final dot."""
    host = authority[1:].partition("]")[0] if authority.startswith("[") else authority.partition(":")[0]
    return host.lower().removesuffix(".")


def _cannot_be_rebound(host: str) -> bool:
    """Whether no name server decides where the host is."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
    return True


def _shown(text: str) -> str:
    """A client's text for a message: short, quoted, and with escapes for all but printable ASCII."""
    return ascii(text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}...")
