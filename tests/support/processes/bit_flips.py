"""One bit flipped at a random place in use of a member's files, and clients that notice any wrong answer."""

import asyncio
import json
import random
import threading
import time
import urllib.request
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Callable

import raftkv
from raftkv.errors import RaftKVError
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.nemesis.damage import (
    BROKEN_WALK,
    PAGE_BYTES,
    flip_bit,
    flip_bit_on_disk,
    pages_in_use,
    place_in_store,
)
from tests.support.waiting import DeadlinePassed, wait_until

STORE = "store/store.lmdb"
STEADY_KEYS = 1500
COUNTED_KEYS = 12
WRITERS = 2
QUIET_S = 0.5
SCRUB_SECONDS_MAX = 60
FILES = (
    STORE,
    STORE,
    STORE,
    "wal",
    "wal",
    "store/store.lmdb-sums",
    "wal/vote",
    "wal/newest",
    "member.json",
    "peers.json",
)
"""From which a flip is drawn, some more often. Lock files have no data."""


@dataclass(frozen=True, slots=True)
class Flip:
    """Where a bit was flipped."""

    file: str
    offset: int
    bit: int

    def __str__(self) -> str:
        return f"bit {self.bit} of byte {self.offset} of {self.file}"


def has_bits(path: Path) -> bool:
    """A member that is killed between opening a file and writing to it leaves the file empty."""
    return path.is_dir() or (path.exists() and path.stat().st_size > 0)


def flip(
    draw: random.Random,
    data_directory: Path,
    files: tuple[str, ...] = FILES,
    flip_bit: Callable[[Path, int, int], None] = flip_bit,
) -> Flip:
    """Flips one bit of a byte in use. The member may run."""
    name = draw.choice([name for name in files if has_bits(data_directory / name)])
    if name == "wal":
        segments = sorted(filter(has_bits, (data_directory / "wal").glob("*.wal")))
        name = str(draw.choice(segments).relative_to(data_directory))
    path = data_directory / name
    used = [place_in_store(draw, path)] if name == STORE else [at for at, byte in enumerate(path.read_bytes()) if byte]
    offset, bit = draw.choice(used or [0]), draw.randrange(8)
    flip_bit(path, offset, bit)
    return Flip(name, offset, bit)


def steady_value(number: int) -> bytes:
    """The value of a key that never changes."""
    return b"steady-%d-" % number * (number % 20 + 1)


def counted_value(key: bytes, number: int) -> bytes:
    """The value that a key has after its write with this number."""
    length = 8_000 if number % 8 == 0 else number % 40  # now and then a long record of the log
    return b"%d:%b:%b" % (number, key, (b"%d" % number) * length)


@dataclass
class Load:
    """Clients that write counters, and read these and the steady keys. `wrong`: answers that cannot be right."""

    cluster: Cluster
    seed: int
    pause_s: float
    wrong: list[str] = field(default_factory=list)
    acknowledged: dict[bytes, int] = field(default_factory=dict)
    begun: dict[bytes, int] = field(default_factory=dict)
    reads: int = 0
    writes: int = 0
    only_reads: bool = False

    async def fill(self) -> None:
        """Steady keys, with history and deleted ones, and a lease."""

        async def write(number: int) -> None:
            await kv.put(b"steady/%05d" % number, b"older" * (number % 7))
            await kv.put(b"steady/%05d" % number, steady_value(number))
            if number % 3 == 0:
                await kv.delete(b"steady/%05d" % number)

        async with raftkv.connect(self.cluster.endpoints) as kv:
            for start in range(0, STEADY_KEYS, 50):
                await asyncio.gather(*map(write, range(start, start + 50)))

    def __enter__(self) -> "Load":
        self._stopped = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(number,), daemon=True) for number in range(WRITERS)]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join(30)

    def _run(self, number: int) -> None:
        draw = random.Random(f"{self.seed}/{number}")
        own = [b"counted/%d/%d" % (number, key) for key in range(COUNTED_KEYS)]
        with raftkv.Client(self.cluster.endpoints, timeout=3) as kv:
            while not self._stopped.wait(self.pause_s):
                try:
                    if not self.only_reads:
                        self._write(kv, draw.choice(own))
                    self._read_counted(kv, draw)
                    self._read_steady(kv, draw.randrange(STEADY_KEYS))
                except RaftKVError:
                    pass  # refused, or of unknown outcome

    def _write(self, kv: raftkv.Client, key: bytes) -> None:
        number = self.begun[key] = self.begun.get(key, 0) + 1
        kv.put(key, counted_value(key, number))
        self.acknowledged[key] = number
        self.writes += 1

    def _read_counted(self, kv: raftkv.Client, draw: random.Random) -> None:
        key = b"counted/%d/%d" % (draw.randrange(WRITERS), draw.randrange(COUNTED_KEYS))
        least = self.acknowledged.get(key, 0)
        value = kv.get(key)
        self.check_counted(key, None if value is None else bytes(value), least)
        self.reads += 1

    def check_counted(self, key: bytes, value: bytes | None, least: int) -> None:
        """The value is that of a write between the last acknowledged and the last begun."""
        text = value or b""
        number = int(text.partition(b":")[0]) if text.partition(b":")[0].isdigit() else 0
        right = counted_value(key, number) if number else b""
        if text != right or not least <= number <= self.begun.get(key, 0):
            self.wrong.append(f"{key!r} is {text[:40]!r}, {least} was acknowledged")

    def _read_steady(self, kv: raftkv.Client, number: int) -> None:
        value = kv.get(b"steady/%05d" % number)
        self.check_steady(number, None if value is None else bytes(value))
        self.reads += 1

    def read_everything(self, node: Node) -> None:
        """From this member, if it answers."""
        acknowledged = dict(self.acknowledged)
        with suppress(RaftKVError), raftkv.Client(node.client_endpoint, timeout=3) as kv:
            found = {item.key: item.value for item in kv.scan()}
            for number in range(STEADY_KEYS):
                self.check_steady(number, found.get(b"steady/%05d" % number))
            for key, number in acknowledged.items():
                self.check_counted(key, found.get(key), number)
            self.reads += 1

    def check_steady(self, number: int, value: bytes | None) -> None:
        """Every third one was deleted."""
        if value != (steady_value(number) if number % 3 else None):
            self.wrong.append(f"steady key {number} is {(value or b'')[:40]!r}")

    def check_all(self) -> None:
        """Every member has everything, and the same history. No client writes meanwhile."""
        self.cluster.wait_applied_equal()
        revision = max(int(status["revision"]) for status in self.cluster.statuses().values())
        hashes = {node.name: hash_of(node, revision) for node in self.cluster.nodes}
        if len(set(hashes.values())) != 1:
            self.wrong.append(f"the histories differ: {hashes}")
        for node in self.cluster.nodes:
            found = {bytes(item[0]): bytes(item[5]) for item in node.own_dump()}
            for number in range(STEADY_KEYS):
                self.check_steady(number, found.get(b"steady/%05d" % number))
            for key, number in self.acknowledged.items():
                self.check_counted(key, found.get(key), number)


def hash_of(node: Node, revision: int) -> Any:
    """The hash of the member's whole history, as etcd's clients ask for it."""
    request = urllib.request.Request(
        f"http://{node.client_endpoint}/v3/maintenance/hashkv", json.dumps({"revision": revision}).encode()
    )
    with urllib.request.urlopen(request, timeout=20) as answer:
        return json.loads(answer.read())["hash"]


def text_since(node: Node, log_start: int) -> str:
    """What the member has logged since its log had this size."""
    with node.log_path.open("rb") as log:
        log.seek(log_start)
        return log.read().decode(errors="replace")


@dataclass
class Trials:
    """Rounds on one cluster: damage, what the member does about it, and everything checked.

    `seconds`: until it was ready.
    """

    cluster: Cluster
    load: Load
    draw: random.Random
    flips: int = 0
    seconds: list[float] = field(default_factory=list)
    outcomes: dict[str, int] = field(default_factory=dict)

    def run(self, way: str) -> str:
        """One round. Returns what was done."""
        leader = self.cluster.leader()
        victim = leader if self.draw.random() < 0.4 else self.draw.choice(self.cluster.others(leader))
        role = "leader" if victim is leader else "follower"
        done = f"{way}: {role} {victim.name}"
        victims = self.cluster.nodes if way == "everywhere" else [victim]
        with self.load:
            time.sleep(0.2)
            logs = {node.name: node.log_path.stat().st_size for node in victims}
            if way not in RUNNING:
                for node in victims:
                    node.terminate() if self.draw.random() < 0.5 else node.kill()
            files = (STORE,) if way in RUNNING else FILES
            if way == "memory":
                self._pause_commits(victim)
            for node in victims:
                flipped = flip(self.draw, node.data_directory, files, RUNNING.get(way, flip_bit))
                done += f", {node.name}: {flipped}"
                self.flips += 1
            self.load.only_reads = False
            began_s = time.monotonic()
            if way == "needed":
                self._need(victim)
            for node in victims:
                if not node.running:
                    node.start()
            if way in RUNNING:
                self.load.read_everything(victim)
                self._wait_found(victim, flipped, logs[victim.name])
                self._supervise(victim)
            self._wait_whole(victims, done)
            self.seconds.append(time.monotonic() - began_s)
        self.cluster.start()
        self.load.check_all()
        for node in victims:
            self._note_outcome(node, logs[node.name], done)
        return done

    def _pause_commits(self, victim: Node) -> None:
        """A member notices a write of another program only between its own. Other flips in memory can be served."""
        self.load.only_reads = True
        path = victim.data_directory / STORE

        def is_quiet() -> bool:
            written_ns = path.stat().st_mtime_ns
            time.sleep(QUIET_S)
            return path.stat().st_mtime_ns == written_ns

        wait_until(is_quiet, "the last commit")

    def _wait_found(self, victim: Node, flipped: Flip, log_start: int) -> None:
        """Until the member has found the damage, or a commit has replaced the page, so that nobody reads it any more.

        On a busy machine the scrub takes long pauses. The file is not read at once, because that would put the damaged
        page into the page cache, and so turn a flip on the disk into one in memory.
        """
        page, earlier = flipped.offset // PAGE_BYTES, None

        def is_found() -> bool:
            return not victim.running or "is damaged" in text_since(victim, log_start)

        for _ in range(SCRUB_SECONDS_MAX // 3):
            with suppress(DeadlinePassed):
                wait_until(is_found, "the scrub", deadline_s=3)
                return
            with suppress(OSError, *BROKEN_WALK):
                data = (victim.data_directory / STORE).read_bytes()
                content = data[page * PAGE_BYTES : (page + 1) * PAGE_BYTES]
                if earlier not in (None, content) or not any(page in table for table in pages_in_use(data)[1]):
                    return
                earlier = content

    def _need(self, victim: Node) -> None:
        """The majority depends on the damaged member: another one is stopped, and returns when the two cannot go on."""
        other = self.draw.choice(self.cluster.others(victim))
        other.kill()
        victim.start()
        try:
            wait_until(lambda: victim.is_ready(), "two members to go on", deadline_s=5)
        except AssertionError:
            assert victim.running, victim.daemon.log_text()
        other.start()

    def _supervise(self, node: Node) -> None:
        """Start it again if LMDB has ended it."""
        if not node.running:
            text = node.daemon.log_text()
            assert "Fatal Python error" in text and "lmdb_keyspace.py" in text, text[-4000:]
            node.start()
            self._count("ended by LMDB")

    def _wait_whole(self, victims: list[Node], done: str) -> None:
        for node in victims:
            try:
                node.wait_ready(40)
            except AssertionError as error:
                raise AssertionError(f"{done}: {error}\n{self.cluster.report()}") from error

    def _note_outcome(self, node: Node, log_start: int, done: str) -> None:
        text = text_since(node, log_start)
        assert "Traceback" not in text, f"{done}: {text[-6000:]}"
        words = {
            "repairs itself": "store replaced",
            "does not vote until": "log filled up",
            "flipped a bit": "bit flipped back",
            "cannot be read": "copy used",
        }
        outcome = next((outcome for word, outcome in words.items() if word in text), "not affected")
        self._count(outcome)

    def _count(self, outcome: str) -> None:
        self.outcomes[outcome] = self.outcomes.get(outcome, 0) + 1


RUNNING = {"disk": flip_bit_on_disk, "memory": flip_bit}
"""How a bit flips while the member runs: on the disk, or in the page cache."""

WAYS = ("stopped", "stopped", "needed", "everywhere", "disk", "disk", "memory")
