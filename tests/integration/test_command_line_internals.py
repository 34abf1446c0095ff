"""More on the subject of test_command_line.py of tests/contract: the tests that need internals."""

import os

import pytest

from raftkv_cli.start import read_key
from tests.contract.processes.test_command_line import raftkv

pytestmark = pytest.mark.integration


def test_the_short_way_of_get_prints_the_same(healthy, kv, monkeypatch):
    for name in [name for name in os.environ if name.startswith("RAFTKV_")]:
        monkeypatch.delenv(name)  # any other setting leads to the usual way
    monkeypatch.setenv("RAFTKV_ENDPOINTS", healthy.endpoints)
    values = {f"short-{size}": os.urandom(size) for size in (0, 1, 31, 32, 255, 256, 65_000)}
    for key, value in values.items():
        kv.put(key, value)
        assert read_key(key) == value
    assert raftkv(healthy, "get", "short-32") == values["short-32"] + b"\n"
    kv.put("größe", "é")
    assert read_key("größe") == "é".encode()
    kv.put("short-long", bytes(70_000))
    for left_to_the_usual_way in ("missing", "short-long", "", "--help", "windows\r", "k" * 70_000):
        assert read_key(left_to_the_usual_way) is None
    for name, value in (("RAFTKV_USER", "ann"), ("RAFTKV_ENDPOINTS", "https://127.0.0.1:1"), ("RAFTKV_ENDPOINTS", "1")):
        with monkeypatch.context() as changed:
            changed.setenv(name, value)
            assert read_key("short-1") is None
