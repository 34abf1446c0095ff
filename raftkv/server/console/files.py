"""The static files of the console: /console/NAME, and index.html at / and /console."""

import re
from hashlib import blake2b
from pathlib import Path
from typing import Final

from aiohttp import web

from raftkv.server.console.responses import method_response, not_found_response

STATIC_PATH: Final = Path(__file__).parent / "static"

_FOLDER: Final = "/console/"
_NAME: Final = re.compile(r"(?:[A-Za-z0-9_][A-Za-z0-9_.-]*/)*[A-Za-z0-9_][A-Za-z0-9_.-]*")
_CONTENT_TYPES: Final = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".json": "application/json",
    ".png": "image/png",
    ".svg": "image/svg+xml",
    ".woff2": "font/woff2",
}


def file_response(request: web.BaseRequest) -> web.Response:
    """Serve the static file at the request's path. The browser must revalidate its cached copy on every use."""
    if request.method not in ("GET", "HEAD"):
        return method_response(request, ["GET", "HEAD"])
    if request.path == _FOLDER:
        # The addresses in the page are relative, so that a reverse proxy can serve it below a path of its own.
        return web.Response(status=302, headers={"Location": "../console"})
    name = request.path.removeprefix(_FOLDER) if request.path.startswith(_FOLDER) else ""
    path = STATIC_PATH / (name or "index.html")
    if (name and not _NAME.fullmatch(name)) or not path.is_file():
        return not_found_response(request)
    body = path.read_bytes()
    tag = f'"{blake2b(body, digest_size=12).hexdigest()}"'
    headers = {"ETag": tag, "Cache-Control": "no-cache"}
    if request.headers.get("If-None-Match") == tag:
        return web.Response(status=304, headers=headers)
    headers["Content-Type"] = f"{_CONTENT_TYPES.get(path.suffix, 'text/plain')}; charset=utf-8"
    return web.Response(body=body, headers=headers)
