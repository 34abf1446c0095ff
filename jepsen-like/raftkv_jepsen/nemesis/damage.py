"""Changes bytes on the disk of a stopped member.

It must repair itself, or be unaffected. One that refuses to start is replaced.
"""

import mmap
import os
import struct
from pathlib import Path
from random import Random
from typing import Callable, Final

from raftkv.server.store.keyspace.lmdb_pages import META_BYTES, all_trees, changed_pages, read_meta
from raftkv_jepsen.machines.node import HTTP_TIMEOUT_S, Node
from raftkv_jepsen.machines.waiting import wait_until
from raftkv_jepsen.nemesis.context import FaultType, Injection, NemesisContext
from raftkv_jepsen.nemesis.membership import replace

LINES: Final = (
    r"damaged|corrupt|flipped a bit|waiting for a snapshot|unfinished write|ends before the "
    r"store|does not fit|holds a store, but"
)
PAGE_BYTES: Final = mmap.PAGESIZE
VERDICT_S: Final = 60.0
BROKEN_WALK: Final = (IndexError, ValueError, struct.error)
"""What `pages_in_use` raises for pages that are damaged, or that belong to different commits."""


def used_bytes(path: Path) -> int:
    """The size up to the last byte that is not zero, in a preallocated file."""
    return len(path.read_bytes().rstrip(b"\0"))


def segments(node: Node) -> list[Path]:
    """The log's files with content, oldest first."""
    return sorted(path for path in (node.data_directory / "wal").glob("*.wal") if used_bytes(path))


def flip_bit(path: Path, offset: int, bit: int) -> None:
    """Of a file that may be in use."""
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))
        os.fsync(file.fileno())


def flip_bit_on_disk(path: Path, offset: int, bit: int) -> None:
    """As a disk does that returns other data than it was given: what is in memory is discarded, and read again."""
    page = mmap.mmap(-1, PAGE_BYTES)  # O_DIRECT needs aligned memory
    file = os.open(path, os.O_RDWR | os.O_DIRECT)
    try:
        start = offset - offset % PAGE_BYTES
        os.preadv(file, [page], start)
        page[offset - start] ^= 1 << bit
        os.pwritev(file, [page], start)
    finally:
        os.close(file)


def pages_in_use(data: bytes) -> tuple[int, list[set[int]]]:
    """The meta page of LMDB's last commit, and the pages of each of its tables."""
    metas = [read_meta(data[start : start + META_BYTES]) for start in (0, PAGE_BYTES)]
    newest = max((meta for meta in metas if meta is not None), key=lambda meta: meta.transaction)

    def read(number: int) -> bytes:
        return data[number * PAGE_BYTES : (number + 1) * PAGE_BYTES]

    trees = all_trees(newest, read)
    return newest.transaction % 2, [changed_pages({}, {name: tree}, read)[1] for name, tree in trees.items()]


def place_in_store(draw: Random, path: Path) -> int:
    """A byte of a page of LMDB's last commit, in any of its tables, however small; now and then of its meta page."""

    def bytes_of_a_page() -> list[int]:
        data = path.read_bytes()
        try:
            meta_page, tables = pages_in_use(data)
        except BROKEN_WALK:  # a member that runs has written to the pages while they were read
            return []
        used = draw.choice([pages for pages in tables if pages])
        page = draw.choice(sorted(used)) if draw.random() < 0.95 else meta_page
        start = page * PAGE_BYTES
        return [offset for offset, byte in enumerate(data[start : start + PAGE_BYTES], start) if byte]

    return draw.choice(wait_until(bytes_of_a_page, f"a whole copy of {path}", deadline_s=VERDICT_S))


def flip_store(context: NemesisContext, node: Node) -> str:
    """One bit of a page in use."""
    path = node.data_directory / "store" / "store.lmdb"
    offset, bit = place_in_store(context.draw, path), context.draw.randrange(8)
    flip_bit(path, offset, bit)
    return f"bit {bit} of byte {offset} in {path.name}"


def flip_log(context: NemesisContext, node: Node) -> str:
    """One bit."""
    path = context.draw.choice(segments(node))
    offset = context.draw.randrange(used_bytes(path))
    bit = context.draw.randrange(8)
    flip_bit(path, offset, bit)
    return f"bit {bit} of byte {offset} in {path.name}"


def zero_log(context: NemesisContext, node: Node) -> str:
    """A sector of zeros in the middle.

    It looks like the end of the log, but is not (etcd 3.5.1 accepts it as the end).
    """
    path = segments(node)[-1]
    sectors = used_bytes(path) // 512
    sector = context.draw.randrange(max(1, sectors - 1))
    with path.open("r+b") as file:
        file.seek(sector * 512)
        file.write(bytes(512))
        os.fsync(file.fileno())
    return f"sector {sector} of {sectors} in {path.name} is zeros"


def garbage_behind_log(context: NemesisContext, node: Node) -> str:
    """Garbage after the last record, as a file system may leave it in allocated space."""
    path = segments(node)[-1]
    begin, length = used_bytes(path), context.draw.randrange(1, 2 * PAGE_BYTES)
    with path.open("r+b") as file:
        file.seek(begin)
        file.write(context.draw.randbytes(length))
        os.fsync(file.fileno())
    return f"{length} bytes of garbage behind byte {begin} of {path.name}"


def cut_store(context: NemesisContext, node: Node) -> str:
    """LMDB's file is truncated."""
    path = node.data_directory / "store" / "store.lmdb"
    pages = path.stat().st_size // PAGE_BYTES
    left = context.draw.randrange(0, 2)
    os.truncate(path, left * PAGE_BYTES)
    return f"{left} of {pages} pages left of {path.name}"


def wipe_meta(context: NemesisContext, node: Node) -> str:
    """Both meta pages of LMDB are garbage."""
    path = node.data_directory / "store" / "store.lmdb"
    with path.open("r+b") as file:
        file.write(context.draw.randbytes(2 * PAGE_BYTES))
        os.fsync(file.fileno())
    return f"both meta pages of {path.name} are garbage"


def _damaging(damage: Callable[[NemesisContext, Node], str]) -> Callable[[NemesisContext], Injection]:
    def inject(context: NemesisContext) -> Injection:
        if context.down:
            return Injection("none: others are down", lambda: None)
        node = context.claim_any()
        context.down.add(node.name)
        node.terminate()
        detail = f"{node.name}: {damage(context, node)}"
        node.start()
        wait_until(
            lambda: not node.running or node.http_get("/livez", HTTP_TIMEOUT_S)[0] == 200,
            "a verdict",
            deadline_s=VERDICT_S,
        )
        if node.running:
            return Injection(f"{detail}: unharmed", lambda: context.start(node))
        words = " ".join(node.daemon.log_text().strip().splitlines()[-1:])
        if node.daemon.exit_code != 1 or "Traceback" in node.daemon.log_text():
            context.crashes.append(f"{detail}: not reported, exit code {node.daemon.exit_code}: {words}")
        return Injection(f"{detail}: refused", lambda: replace(context, node))

    inject.__doc__ = damage.__doc__
    return inject


KINDS: Final = (
    FaultType("damage-log-bit", "damage", _damaging(flip_log), explained_lines=LINES, own=True, alone=True),
    FaultType("damage-log-sector", "damage", _damaging(zero_log), explained_lines=LINES, own=True, alone=True),
    FaultType("damage-log-tail", "damage", _damaging(garbage_behind_log), explained_lines=LINES, own=True, alone=True),
    FaultType("damage-store-bit", "damage", _damaging(flip_store), explained_lines=LINES, own=True, alone=True),
    FaultType("damage-store-cut", "damage", _damaging(cut_store), explained_lines=LINES, own=True, alone=True),
    FaultType("damage-store-meta", "damage", _damaging(wipe_meta), explained_lines=LINES, own=True, alone=True),
)
