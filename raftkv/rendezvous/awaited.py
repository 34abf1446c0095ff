"""What the ranks of a round have been waiting for, and which ranks are therefore missing.

A proxy whose clients have waited for long keeps a note in the key `awaited/ID` below the round's prefix, on the round's
lease (torch/proxy_waits.py). A note can be out of date, so its reader checks which of the keys are still missing.
"""

import json
import re
from contextlib import suppress
from typing import Final, Iterable, Mapping, NamedTuple, Sequence

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import pages, read
from raftkv.client.sansio.txn import Range
from raftkv.common.printable import printable
from raftkv.rendezvous.store import BACKEND_PREFIX, NAMES_MAX, OPERATIONS_PER_TXN

NOTES: Final = b"awaited/"
LONG_WAIT_S: Final = 10.0
AWAITED_MAX: Final = 32  # in one note
_GLOO_ADDRESS: Final = re.compile(rb"(?:.*/)?(\w+)" + BACKEND_PREFIX + rb"\d+/(?:rank_)?(\d{1,9})")
_NCCL_ID: Final = re.compile(rb"(?:.*/)?(\w+)//cuda//(?:\d+|UniqueNCCLID:0)")  # other ranks write further ids
_DEFAULT_GROUP: Final = "0"


class Awaited(NamedTuple):
    """A key or a barrier of a store."""

    name: bytes
    gate: str = ""
    """The last part of the key that opens the barrier. Empty if this is no barrier."""

    @property
    def writer(self) -> tuple[str, int] | None:
        """The process group that needs this key to start, and the rank in it that writes the key. None if unknown."""
        if address := _GLOO_ADDRESS.fullmatch(self.name):
            return address[1].decode(), int(address[2])
        if communicator := _NCCL_ID.fullmatch(self.name):
            return communicator[1].decode(), 0
        return None

    def keys(self, prefix: bytes) -> list[bytes]:
        """The keys in the cluster (store.py), any of which ends the wait."""
        if self.gate:
            return [prefix + b"b/" + self.name + b"/" + self.gate.encode()]
        return [prefix + b"k/" + self.name, prefix + b"e/" + self.name]


async def still_missing(kv: ClientOperations, prefix: bytes, awaited: Iterable[Awaited]) -> list[Awaited]:
    """Return up to AWAITED_MAX of these that the round does not have. Those of known ranks come first."""
    ordered = sorted(set(awaited), key=lambda one: (one.writer is None, one.writer, one))
    missing: list[Awaited] = []
    for start in range(0, len(ordered), OPERATIONS_PER_TXN):
        part = ordered[start : start + OPERATIONS_PER_TXN]
        results = await read(kv, *(Range(key, keys_only=True) for one in part for key in one.keys(prefix)))
        existing = {found.key for result in results for found in result.kvs}
        missing += [one for one in part if existing.isdisjoint(one.keys(prefix))]
        if len(missing) >= AWAITED_MAX:
            break
    return missing[:AWAITED_MAX]


def pack_note(missing: Sequence[Awaited]) -> str:
    return json.dumps([{"name": one.name.decode("latin-1"), "gate": one.gate} for one in missing])


async def read_awaited(kv: ClientOperations, prefix: bytes) -> list[Awaited]:
    """Return what the clients of a round's proxy have long been waiting for."""
    noted: set[Awaited] = set()
    async for notes in pages(kv, prefix + NOTES):
        for note in notes:
            with suppress(ValueError, TypeError, LookupError, AttributeError):  # another program has written the key
                noted |= {Awaited(one["name"].encode("latin-1"), _gate_of(one)) for one in json.loads(note.value)}
    return await still_missing(kv, prefix, noted)


def _gate_of(entry: Mapping[str, object]) -> str:
    return "open" if entry.get("is_barrier") else str(entry.get("gate", ""))  # 0.10 has stored `is_barrier`.


def describe(missing: Sequence[Awaited], hosts: Mapping[range, str]) -> str:
    """The line for a log, and for `raftkv rendezvous show`. `hosts` has the known hosts by their ranks."""

    def with_host(rank: int) -> str:
        host = next((host for ranks, host in hosts.items() if rank in ranks), None)
        return f"rank {rank}" if host is None else f"rank {rank} on {printable(host)}"

    names = [f"{'barrier' if one.gate else 'key'} {one.name.decode(errors='replace')!r}" for one in missing]
    ranks = [
        # The store does not say which ranks of the job another group has.
        with_host(rank) if group == _DEFAULT_GROUP else f"rank {rank} of process group {group}"
        for group, rank in sorted({one.writer for one in missing if one.writer is not None})
    ]
    text = f"ranks have waited for {LONG_WAIT_S:g} s or more for {_listed(names)}"
    return f"{text}; missing: {_listed(ranks)}" if ranks else text


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names[:NAMES_MAX]) + (" and more" if len(names) > NAMES_MAX else "")
