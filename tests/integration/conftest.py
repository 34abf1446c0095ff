"""In this folder, `kv` is a blocking client of the real members that a file shares."""

import pytest

import raftkv


@pytest.fixture
def kv(healthy):
    with raftkv.Client(healthy.endpoints, timeout=20) as client:
        yield client
