"""A cut connection suggests TLS only for an endpoint that has never greeted this client without it."""

import asyncio
import socket

import pytest

import raftkv
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def member():
    with Cluster(ClusterOptions(size=1)) as cluster, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # otherwise a client would go on at the advertised address
        cluster.nodes[0].flags["advertise"] = f"127.0.0.1:{closed.getsockname()[1]}"
        cluster.start()
        with raftkv.Client(cluster.endpoints) as kv:
            kv.put("a", "1")
        host, _, port = cluster.endpoints.removeprefix("http://").rpartition(":")
        yield host, int(port)


async def copy(reader, writer):
    try:
        while data := await reader.read(65536):
            writer.write(data)
    finally:
        writer.close()


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("has_spoken", [False, True])
def test_the_hint_is_only_for_an_endpoint_that_never_greeted(member, is_async, has_spoken):
    forwarded = []
    is_cut = False

    async def serve(reader, writer):
        if is_cut:
            await reader.read(65536)
            writer.close()
            return
        forwarded.append(writer)
        answers, requests = await asyncio.open_connection(*member)
        await asyncio.gather(copy(reader, requests), copy(answers, writer), return_exceptions=True)

    async def scenario():
        nonlocal is_cut
        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        endpoint = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        kv = (raftkv.AsyncClient if is_async else raftkv.Client)(endpoint)

        async def call(method, *arguments, **options):
            if is_async:
                return await method(*arguments, **options)
            return await asyncio.to_thread(method, *arguments, **options)

        try:
            if has_spoken:
                assert await call(kv.get, "a") == b"1"
            is_cut = True
            for writer in forwarded:
                writer.close()
            with pytest.raises(raftkv.RaftKVError, match="before its greeting") as raised:
                await call(kv.get, "a", timeout=0.5)
            assert ("--cacert" in str(raised.value)) != has_spoken
            assert ("require TLS" in str(raised.value)) != has_spoken
        finally:
            await call(kv.close)
            server.close()

    asyncio.run(scenario())
