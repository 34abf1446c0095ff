"""The client for the tests of the recipes' common interface."""

import pytest

import raftkv


@pytest.fixture
def kv(raftkv_cluster):
    with raftkv.Client() as client:
        yield client
