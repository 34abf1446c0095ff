"""What a process that is not a member yet answers over HTTP."""

import asyncio

import aiohttp
import pytest

from raftkv.server.protocols.http.server import build_standby_server


@pytest.mark.parametrize(
    ("path", "code"),
    [("/v3/kv/put", 14), ("/v3beta/kv/range", 14), ("/v3alpha/watch", 14), ("/members", "unreachable")],
)
async def test_a_refusal_has_the_code_that_the_clients_of_its_route_expect(path, code):
    server = build_standby_server(lambda: "it is joining")
    async with await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0) as listener:
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}{path}"
        async with aiohttp.ClientSession() as session, session.post(url, json={}) as answer:
            content = await answer.json()
        await server.shutdown()
    assert (answer.status, content["code"], content["message"]) == (503, code, "it is joining")
