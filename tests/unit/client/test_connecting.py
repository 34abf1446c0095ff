"""A resolver that does not answer: calls keep to their timeout, other members are asked meanwhile, and the program ends
at once.
"""

import asyncio
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

from raftkv.client.process import name_lookup
from raftkv.errors import Unreachable
from tests.support.fake_cluster import HOUR_S
from tests.support.systems import needs_linux

SILENT = "silent.invalid:2379"
LATE_S = 30.0


class Resolver:
    """Takes the place of getaddrinfo. It knows `names`, and for others it does not answer before the test ends."""

    def __init__(self):
        self.names = {}
        self.asked = []
        self.ended = threading.Event()

    def __call__(self, host, port, **options):
        name = host.decode() if isinstance(host, bytes) else host
        self.asked.append(name)
        if name not in self.names:
            self.ended.wait(600)
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port)) for address in self.names[name]]


@pytest.fixture
def resolver(monkeypatch):
    made = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", made)
    # A process shares its lookups, and the thread of the previous test's lookup may not have finished yet.
    monkeypatch.setattr(name_lookup, "_lookups", {})
    yield made
    made.ended.set()


@pytest.mark.slow
async def test_another_member_is_asked_while_the_resolver_is_silent(fake_cluster, open_client, resolver):
    kv = open_client(f"{SILENT},{fake_cluster.members[0].address}", timeout=LATE_S, attempt_timeout=0.2)
    await kv.put("k", "v")
    assert await kv.get("k") == b"v"
    assert resolver.asked == ["silent.invalid"], "the address of the other member needs no lookup"


@pytest.mark.slow
async def test_a_call_keeps_to_its_timeout(open_client, resolver):
    kv = open_client(SILENT, timeout=0.5)
    for call in (kv.get("k"), kv.put("k", "v"), kv.wait("k", timeout=0.5)):
        with pytest.raises(Unreachable, match=r"within 0\.5 s"):
            await asyncio.wait_for(call, LATE_S)
    assert resolver.asked == ["silent.invalid"], "one lookup is under way, however often the client connects"


@pytest.mark.slow
async def test_a_watch_starts_at_another_member(fake_cluster, open_client, resolver):
    kv = open_client(f"{SILENT},{fake_cluster.members[0].address}", timeout=LATE_S, attempt_timeout=0.2)
    async with kv.watch("k"):
        pass


@needs_linux("loopback addresses besides 127.0.0.1")
async def test_all_addresses_of_a_name_are_tried(fake_cluster, open_client, resolver):
    port = fake_cluster.members[0].port
    resolver.names["n1"] = ["127.0.0.2", "127.0.0.1"]  # the member listens on the second one
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.2", port))
        await open_client(f"n1:{port}").put("k", "v")


@pytest.mark.slow
@needs_linux("loopback addresses besides 127.0.0.1")
async def test_an_address_that_swallows_packets_leaves_time_for_the_next(fake_cluster, open_client, resolver):
    port = fake_cluster.members[0].port
    resolver.names["n2"] = ["127.0.0.2", "127.0.0.1"]
    with socket.socket() as silent, ExitStack() as stack:
        silent.bind(("127.0.0.2", port))
        silent.listen(0)
        for _ in range(4):  # with its queue full, the kernel drops what arrives
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(("127.0.0.2", port))
        with socket.socket() as late:
            late.settimeout(0.1)
            with pytest.raises(TimeoutError):
                late.connect(("127.0.0.2", port))
        await open_client(f"n2:{port}", timeout=LATE_S).put("k", "v")
        # The next client begins with the address that has accepted a connection. The other one would take minutes.
        patient = open_client(f"n2:{port}", timeout=HOUR_S, attempt_timeout=HOUR_S)
        await asyncio.wait_for(patient.put("k", "v"), LATE_S)


@pytest.mark.slow
async def test_an_unknown_name_is_named_by_its_error(open_client, resolver):
    resolver.ended.set()
    with pytest.raises(Unreachable, match="name or service not known"):
        await open_client(SILENT, timeout=1.2).get("k")


async def test_a_name_is_resolved_again_when_the_last_lookup_is_over(resolver):
    resolver.names["n1"] = ["127.0.0.1"]
    for _ in range(2):
        assert name_lookup.resolve("n1", 1, None)[0][4] == ("127.0.0.1", 1)
        assert (await name_lookup.resolve_async("n1", 1))[0][4] == ("127.0.0.1", 1)
    assert len(resolver.asked) == 4


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_an_address_needs_no_lookup(resolver, host):
    assert name_lookup.resolve(host, 1, 0.0) == await name_lookup.resolve_async(host, 1)
    assert resolver.asked == []


PROGRAMS = {
    "blocking": """
with raftkv.Client("silent.invalid:1", timeout=0.2) as kv:
    try:
        kv.get("k")
    except raftkv.RaftKVError as error:
        print(error.code)
""",
    "asyncio": """
import asyncio
async def main():
    async with raftkv.connect("silent.invalid:1", timeout=0.2) as kv:
        try:
            await kv.get("k")
        except raftkv.RaftKVError as error:
            print(error.code)
asyncio.run(main())
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("program", [*PROGRAMS.values()], ids=PROGRAMS)
async def test_a_program_ends_without_the_answer_of_the_resolver(program):
    silent = "import socket, time, raftkv\nsocket.getaddrinfo = lambda *arguments, **options: time.sleep(600)\n"
    command = [sys.executable, "-c", silent + program]
    ended = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
    assert (ended.stdout, ended.stderr, ended.returncode) == ("unreachable\n", "", 0)
