"""A server in this process, and a scrape of its metrics."""

import asyncio
import random
from dataclasses import replace

import pytest_asyncio
from prometheus_client.parser import text_string_to_metric_families

from raftkv.server.config.config import load_config
from raftkv.server.member.joining import prepare_membership
from raftkv.server.server import Server
from raftkv.server.storage.data_directory import DataDirectory

Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def scrape(server: Server) -> tuple[Samples, dict[str, str]]:
    """Samples by name and labels, and types by name."""
    samples: Samples = {}
    types: dict[str, str] = {}
    for family in text_string_to_metric_families(server.metrics_text().decode()):
        types[family.name] = family.type
        for sample in family.samples:
            key = (sample.name, tuple(sorted(sample.labels.items())))
            assert key not in samples, "a figure appears once"
            samples[key] = sample.value
    return samples, types


@pytest_asyncio.fixture
async def server(tmp_path):
    """A cluster of one member that has elected itself."""
    flags = {"name": "n1", "data_dir": str(tmp_path), "initial_cluster": "n1=127.0.0.1:1", "election_timeout_ms": "75"}
    config = load_config(
        flags | {"heartbeat_ms": "25"}, {"RAFTKV_LIMITS_WAL_SEGMENT_BYTES": "4MiB"}, directory=tmp_path
    )
    config = replace(config, listen=("127.0.0.1:0",), listen_peer=("127.0.0.1:0",))
    loop = asyncio.get_running_loop()
    with DataDirectory(tmp_path) as directory:
        membership = await prepare_membership(config, directory)
        server = Server(config, membership, directory, draw_ticks=random.Random(1).randint)
        await server.start()
        async with asyncio.timeout(20):
            while not server.view.readiness()[0]:
                await asyncio.sleep(0.005)
        yield server
        await server.shut_down(loop.time() + 1)
