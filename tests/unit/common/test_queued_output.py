"""A reader that stops, a full disk and a closed pipe: nothing waits, and every line is written or counted."""

import errno
import logging
import os
import re
import subprocess
import sys
from contextlib import suppress

import pytest

from raftkv.common import queued_output
from raftkv.common.queued_output import ORDINARY, QueuedOutput
from raftkv.server.support.logs import QueueingHandler, TextFormatter
from tests.support.waiting import wait_until
from tests.unit.common.pipes import fill, read_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it fills pipes as Linux has them")


@pytest.fixture
def pipe():
    reader, writer = os.pipe()
    with open(writer, "w") as stream:
        yield reader, stream
    with suppress(OSError):
        os.close(reader)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_floods_of_lower_ranks_leave_room_and_every_line_is_written_or_counted(pipe, is_blocking):
    reader, stream = pipe
    fill(stream.fileno())
    os.set_blocking(stream.fileno(), is_blocking)
    output = QueuedOutput(stream, bytes_max=8000)
    handler = QueueingHandler(output)
    handler.setFormatter(TextFormatter("n1"))

    def log(text, level, count, **extra):
        for _ in range(count):
            handler.handle(logging.makeLogRecord({"msg": text, "levelno": level, "levelname": "x", **extra}))

    log("plain", logging.WARNING, 200)
    log("refusal", logging.WARNING, 200, audit={"outcome": "refused"})
    log("error", logging.ERROR, 200)
    log("change", logging.INFO, 10, audit={"outcome": "ok"})
    log("last", logging.INFO, 1, audit={"outcome": "ok"})
    text = read_until(reader, "last\n")
    written = {word: text.count(f": {word}\n") for word in ("plain", "refusal", "error", "change")}
    assert written["change"] == 10
    assert min(written.values()) >= 10
    reported = sum(map(int, re.findall(r"raftkv.logs: (\d+) lines were dropped", text)))
    assert reported == output.dropped == 610 - sum(written.values()) > 0


def test_the_gap_is_reported_although_no_line_follows(pipe):
    reader, stream = pipe
    fill(stream.fileno())
    output = QueuedOutput(stream, bytes_max=40)
    for _ in range(5):
        output.put("four\n", ORDINARY)
    assert read_until(reader, "was full\n").startswith("four\nfour\nraftkv: 3 lines were dropped")


def test_a_line_that_a_full_disk_has_cut_is_completed(pipe, monkeypatch):
    reader, stream = pipe
    write, calls = os.write, []

    def write_to_full_disk(descriptor, data):
        if descriptor != stream.fileno():
            return write(descriptor, data)
        calls.append(data)
        if len(calls) in (2, 3):
            raise OSError(errno.ENOSPC, "full")
        return write(descriptor, data[:3])

    monkeypatch.setattr(queued_output, "FULL_DISK_RETRY_S", 0.001)
    monkeypatch.setattr(os, "write", write_to_full_disk)
    output = QueuedOutput(stream, bytes_max=1000)
    print("a whole line", file=output)
    assert (read_until(reader, "\n"), output.dropped) == ("a whole line\n", 0)


def test_lines_for_a_closed_pipe_are_counted(pipe):
    reader, stream = pipe
    os.close(reader)
    output = QueuedOutput(stream, bytes_max=1000)
    output.write("one\ntwo\n")
    wait_until(lambda: output.dropped == 2, "two dropped lines")


PROGRAM = """
import logging, warnings
from raftkv.common.queued_output import queue_output
queue_output(stdout=True)
print("printed", flush=True)
warnings.warn("warned")
logging.getLogger("x").error("logged")
raise ValueError("raised")
"""


@pytest.mark.slow
def test_a_process_writes_its_last_lines_and_ends_also_without_a_reader(pipe):
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=30, check=False)
    assert done.stdout == "printed\n"
    assert re.search(r"warned.*logged.*ValueError: raised\n$", done.stderr, re.DOTALL)
    _, stream = pipe
    fill(stream.fileno())
    assert subprocess.call([sys.executable, "-c", PROGRAM], stdout=stream, stderr=stream, timeout=30) == 1
