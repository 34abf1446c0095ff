"""Reads the JSON body of a request to one of raftkv's own routes."""

import asyncio
import json
from typing import Any, Final

from aiohttp import web

from raftkv.errors import InvalidRequest
from raftkv.server.protocols.http.received_bytes import check_received

BODY_BYTES_MAX: Final = 65_536
BODY_TIMEOUT_S: Final = 10.0


async def read_json(request: web.BaseRequest) -> Any:
    """Read the request body and parse it as JSON.

    Raises InvalidRequest if it is too large, arrives too slowly or is not JSON, and Overloaded if the buffers are full.
    """
    text = b""
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            async for part in request.content.iter_any():
                text += part
                if len(text) > BODY_BYTES_MAX:
                    raise InvalidRequest(f"the body has more than {BODY_BYTES_MAX} bytes")
        check_received(request)
        return json.loads(text)
    except TimeoutError:
        raise InvalidRequest(f"the body was not complete within {BODY_TIMEOUT_S:g} s") from None
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"the body is not JSON: {error}") from None
