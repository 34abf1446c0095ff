"""`raftkv watch` against a cluster in memory: formats, options and exit code."""

import json
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Iterator

import pytest

from raftkv import Event, WatchBatch
from raftkv.client.results import KeyValue

OK, INTERRUPTED = 0, 130


@pytest.fixture
def busy(recording_cluster):
    old, new = KeyValue(b"a", 2, 2, 1, 0, b"1"), KeyValue(b"a", 2, 3, 2, 0, b"2")
    gone = Event("delete", KeyValue(b"\xff", 0, 4, 0, 0, b""), None)
    batches = [
        WatchBatch(3, [Event("put", new, old)]),
        WatchBatch(4, [gone]),
        WatchBatch(9, []),
    ]

    def until_ctrl_c() -> Iterator[WatchBatch]:
        yield from batches
        raise KeyboardInterrupt

    recording_cluster.instead["watch"] = lambda *_, **options: nullcontext(SimpleNamespace(batches=until_ctrl_c))
    return recording_cluster


def test_lines(cli, busy):
    assert cli("watch", "a") == (INTERRUPTED, b"PUT\na\n2\nDELETE\n\xff\nPROGRESS\n9\n", "")


def test_json_lines(cli, busy):
    lines = [json.loads(line) for line in cli("watch", "a", "-o", "json").stdout.splitlines()]
    put = {"type": "put", "key": "a", "value": "2", "create_revision": 2, "mod_revision": 3, "version": 2, "lease": 0}
    prev = {"key": "a", "value": "1", "create_revision": 2, "mod_revision": 2, "version": 1, "lease": 0}
    assert lines == [
        {**put, "prev": prev},
        {"type": "delete", "key_b64": "/w==", "mod_revision": 4},
        {"type": "progress", "revision": 9},
    ]


def test_table(cli, busy):
    lines = cli("watch", "a", "-o", "table").stdout.decode().splitlines()
    assert [line.split() for line in lines] == [["3", "put", "a", "2"], ["4", "delete", "\\xff"], ["9", "progress"]]


def test_limit_ends_it(cli, busy):
    assert cli("watch", "a", "--limit", "1") == (OK, b"PUT\na\n2\n", "")
    assert cli("watch", "a", "--limit", "2").stdout.endswith(b"DELETE\n\xff\n")


def test_watch_passes_its_options_to_the_request(cli, busy):
    cli("watch", "a", "--range-end", "c", "--rev", "7", "--only", "delete", "--limit", "1")
    assert busy.was_asked("watch", key=b"a", range_end=b"c", prefix=None, start_revision=7, only="delete")
    cli("watch", "", "--prefix", "--limit", "1")
    assert busy.was_asked("watch", prefix=b"")


@pytest.mark.parametrize(
    "words", [("",), ("a", "--prefix", "--range-end", "b"), ("a", "--rev", "0"), ("a", "--only", "x")]
)
def test_bad_usage(bad_usage, words):
    bad_usage("watch", *words)


@pytest.mark.parametrize("output", [(), ("-o", "table")])
def test_prev_kv_without_json_only_adds_a_warning(cli, busy, output):
    code, stdout, error = cli("watch", "a", "--prev-kv", *output)
    assert (code, stdout, "") == cli("watch", "a", *output)
    assert "add -o json" in error
    assert cli("watch", "a", "--prev-kv", "-o", "json")[2] == ""
