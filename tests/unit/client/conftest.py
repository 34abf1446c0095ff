"""In this folder, `kv` is each of the two clients in turn, on fake members."""

import pytest

from tests.unit.client.tls_servers import forge, lone, serve  # noqa: F401 (fixtures)


@pytest.fixture
def kv(fake_cluster, open_client):
    return open_client(fake_cluster.endpoints, timeout=3.0)
