"""Counts the Python functions and files that one plain put and one linearizable get run through on the leader of three
members.

    python bench/calls.py [--files]        --files also names the files, and the functions called most often

The members are real processes, and each counts its own calls. Everything counts from the moment when a request arrives
until the next one, and ticks are rare. The figures are medians over many requests, which arrive one at a time. The log
is synced in the event loop, as on a quick disk.
"""

import argparse
import json
import os
import runpy
import signal
import sys
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from types import FrameType
from typing import Any

from processes import Cluster, Member
from raftkv_cluster import RaftkvKind

import raftkv
from raftkv.server.member import member
from raftkv.server.storage import journal
from raftkv.server.store.keyspace import lmdb_keyspace

WARM_UP = 400  # the log is written in the event loop after 128 quick syncs
REQUESTS = 300
PAUSE_S = 0.002  # so that the acknowledgement of the slower follower belongs to its own put
REQUEST_ARRIVES = ("server/protocols/native/connection.py", "data_received")
TICK = "_tick"
TICK_MS = 500  # seldom, so that most requests see none
PACKAGE = os.path.dirname(raftkv.__file__) + os.sep


@dataclass(slots=True)
class Window:
    """The calls from one request to the next."""

    calls: Counter[tuple[str, str]] = field(default_factory=Counter)

    @property
    def files(self) -> set[str]:
        return {file for file, _ in self.calls}


class CallCounter:
    """A profile function. Each callback of the event loop is counted or dropped as a whole."""

    def __init__(self) -> None:
        self.windows: list[Window] = []
        self.loop_frame: FrameType | None = None  # runs the event loop, and so calls each callback
        self._calls: Counter[tuple[str, str]] = Counter()

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if event != "call":
            return
        if frame.f_back is self.loop_frame:
            self._end_callback()
        code = frame.f_code
        if code.co_filename.startswith(PACKAGE):
            self._calls[code.co_filename[len(PACKAGE) :], code.co_name] += 1

    def _end_callback(self) -> None:
        calls, self._calls = self._calls, Counter()
        if REQUEST_ARRIVES in calls:
            self.windows.append(Window())
        if self.windows:
            self.windows[-1].calls.update(calls)


def run_member(output: str, arguments: list[str]) -> None:
    """Run the command line with these arguments.

    From SIGPROF on calls are counted, at the next one they are written to `output`.
    """
    counter = CallCounter()
    journal.QUICK_SYNC_SECONDS = journal.SLOW_SYNC_SECONDS = 60.0
    member.TICK_MS = TICK_MS
    lmdb_keyspace._FROM_MEMORY_SECONDS_MAX = 60.0  # the disk is not read, however slow the machine is

    def switch(_: int, frame: FrameType | None) -> None:
        if sys.getprofile() is None:
            while frame is not None and "asyncio" not in frame.f_code.co_filename:
                frame = frame.f_back
            counter.loop_frame = frame
            counter.windows.clear()
            sys.setprofile(counter)
        else:
            sys.setprofile(None)
            found = [[[file, name, count] for (file, name), count in w.calls.items()] for w in counter.windows]
            Path(output).write_text(json.dumps(found))
            os.rename(output, output + ".done")

    signal.signal(signal.SIGPROF, switch)
    sys.argv = ["raftkv", *arguments]
    runpy.run_module("raftkv_cli", run_name="__main__", alter_sys=True)


class CountingKind(RaftkvKind):
    """Members that count their calls."""

    def command(self, one: Member, members: list[Member]) -> list[str]:
        command = RaftkvKind.command(self, one, members)
        arguments = [*command[command.index("serve") :], f"--heartbeat-ms={TICK_MS}", "--election-timeout-ms=20000"]
        return [sys.executable, __file__, "--member", str(calls_file(one)), *arguments]


def calls_file(one: Member) -> Path:
    return one.data_dir.with_suffix(".calls")


def count(cluster: Cluster, request: str) -> tuple[int, int, Window]:
    """Calls and files of a `put` or a `get` on the leader, and the window that is nearest to them."""
    leader = cluster.leader()
    assert leader.process is not None
    written = Path(f"{calls_file(leader)}.done")
    written.unlink(missing_ok=True)
    with raftkv.Client(leader.endpoint) as kv:
        send = {"put": lambda: kv.put("key", "value"), "get": lambda: kv.get("key")}[request]
        for _ in range(WARM_UP):
            send()
        leader.process.send_signal(signal.SIGPROF)
        for _ in range(REQUESTS):
            send()
            time.sleep(PAUSE_S)
        leader.process.send_signal(signal.SIGPROF)
        deadline = time.monotonic() + 20
        while not written.exists():
            assert time.monotonic() < deadline, f"the leader wrote no calls: {leader.log_tail()}"
            time.sleep(0.01)
    rows: list[list[Any]] = json.loads(written.read_text())
    windows = [Window(Counter({(file, name): count for file, name, count in row})) for row in rows]
    assert len(windows) >= REQUESTS // 2, f"{len(windows)} requests of {REQUESTS} were counted"
    calls = median(window.calls.total() for window in windows)
    files = median(len(window.files) for window in windows)
    typical = min(windows, key=lambda one: abs(one.calls.total() - calls) + abs(len(one.files) - files))
    return round(calls), round(files), typical


def measure() -> dict[str, tuple[int, int, Window]]:
    """By request: calls and files."""
    with Cluster(CountingKind()) as cluster:
        return {request: count(cluster, request) for request in ("put", "get")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", action="store_true", help="name the files and their functions")
    options = parser.parse_args()
    for request, (calls, files, window) in measure().items():
        print(f"{request}: {calls} calls in {files} files")
        if options.files:
            for file in sorted(window.files):
                names = {name: number for (place, name), number in window.calls.items() if place == file}
                print(f"  {file:<32} {sum(names.values()):>3}  {' '.join(f'{n}:{c}' for n, c in names.items())}")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--member"]:
        run_member(sys.argv[2], sys.argv[3:])
    else:
        main()
