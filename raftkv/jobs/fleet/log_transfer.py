"""Carries a piece of a log file from a worker or dispatcher to a reader, through keys below `NAME/raftkv.logs/`.

| key | is |
|---|---|
| `ask/MACHINE/rLEASE` | the name of a file, and what is wanted of it, as JSON |
| `got/rLEASE` | the worker's answer: a line of JSON, and the compressed piece |

Both keys are on a lease of the reader, which revokes it when it has the answer. So the worker opens no port, the rights
are those of the queue, and a piece stays only in the cluster's history. The reader polls, because a member's console
is a reader too, and has no watches.
"""

import asyncio
import json
import os
import zlib
from contextlib import suppress
from typing import Any, Awaitable, Callable, Container, Final, Mapping

from raftkv.client.recipes.base.adapter import runtime_of
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import page, read
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import ModRevision, Put
from raftkv.errors import NoSpace, PermissionDenied, RaftKVError, TooManyLeases
from raftkv.jobs.fleet.log_files import PIECE_BYTES, Piece, Wanted, read_piece, token_of
from raftkv.jobs.fleet.loops import keep_trying
from raftkv.jobs.model.job import TEXT_BYTES_MAX, shortened
from raftkv.jobs.placement.dispatchers import read_dispatchers
from raftkv.jobs.placement.records import read_machines
from raftkv.jobs.storage.keys import LogKeys
from raftkv.jobs.storage.table import JobTable

ANSWER_S: Final = 5.0
"""How long a reader waits for a worker."""
HOLD_S_MAX: Final = 5.0
"""How long a worker may wait for new output before it answers. So a reader of a silent job writes few keys."""
LEASE_S: Final = 2 * (ANSWER_S + HOLD_S_MAX)
POLL_S_MIN, POLL_S_MAX = 0.01, 0.25
REQUESTS_MAX: Final = 64
"""The most requests that a worker has in progress for one queue. Further ones get no answer."""
READS_MAX: Final = 2
"""The most files that a worker reads at once. A disk that hangs must not take all threads from its jobs."""

Read = Callable[[str, Wanted], Awaitable[Piece]]
"""Reads a piece of the log with a path. Raises OSError."""


class LogUnavailable(Exception):
    """A log cannot be fetched from its worker. The message says why."""


async def is_written(table: JobTable, job_id: str, log: Mapping[str, Any]) -> bool:
    """Whether the command of an entry of `Job.logs` may still write, as it does for a while after a cancel."""
    return any(entry.create_revision == token_of(log["path"]) for entry in await table.at_work(job_id))


async def fetch_piece(
    kv: ClientOperations, prefix: bytes, log: Mapping[str, Any], wanted: Wanted, *, waits: bool = False
) -> Piece:
    """Get a piece of the file that an entry of `Job.logs` names. Raises LogUnavailable and RaftKVError.

    With `waits`, the worker waits up to HOLD_S_MAX for new output of a running job.
    """
    keys, machine, hold_s = LogKeys(prefix), log["machine"], HOLD_S_MAX if waits else 0.0
    request = json.dumps({"name": log["path"].rpartition("/")[2], "waits": waits, **wanted._asdict()})
    lease = 0
    try:
        lease = (await kv.lease_grant(LEASE_S)).id
        await kv.put(keys.request(machine, lease), request, lease=lease)
        deadline, pause_s, is_present = Deadline(ANSWER_S + hold_s), POLL_S_MIN, False
        while (answer := await kv.get_kv(keys.answer(lease))) is None:
            # Most answers come before this check, which reads the records of all machines. A worker that stops has no
            # record, but still sends what its jobs print until they exit.
            if pause_s == POLL_S_MAX and not (is_present or waits):
                await _check_present(kv, prefix, machine)
                is_present = True
            if deadline.has_passed:
                raise LogUnavailable(
                    f"{machine} does not answer: it has just failed, or its worker is too old to send logs"
                )
            await runtime_of(kv).sleep(pause_s)
            pause_s = min(2 * pause_s, POLL_S_MAX)
    except PermissionDenied:
        raise LogUnavailable(f"fetching the log from {machine} needs the right to write the queue") from None
    except (NoSpace, TooManyLeases):
        raise LogUnavailable(f"the cluster is too full to transfer the log from {machine}") from None
    finally:
        with suppress(RaftKVError):  # the lease then expires
            if lease:
                await kv.lease_revoke(lease)
    return _unpack_answer(machine, answer.value)


async def _check_present(kv: ClientOperations, prefix: bytes, machine: str) -> None:
    """Raise LogUnavailable unless a worker or a dispatcher with this name answers."""
    if any(one.machine == machine for one in (await read_machines(kv, prefix)).values()):
        return
    dispatcher = next((one for one in await read_dispatchers(kv, prefix) if one.name == machine), None)
    if dispatcher is None:
        raise LogUnavailable(f"{machine} is down, or its worker has stopped")
    if dispatcher.is_silent:
        raise LogUnavailable(dispatcher.absence)


def _unpack_answer(machine: str, value: bytes) -> Piece:
    head, _, packed = value.partition(b"\n")
    with suppress(ValueError, RecursionError, zlib.error):
        match json.loads(head):
            case {"problem": str(problem)}:
                raise LogUnavailable(f"{machine} cannot read it: {problem}")
            case {"offset": int(offset), "size_bytes": int(size_bytes), "skipped_bytes": int(skipped_bytes), **more}:
                data = zlib.decompressobj().decompress(packed, PIECE_BYTES)
                return Piece(offset, data, size_bytes, skipped_bytes, more.get("is_partial") is True)
    raise LogUnavailable(f"the answer of {machine} cannot be decoded")


class LogServer:
    """Answers the readers of one machine. `written` has the paths of the logs of its running jobs."""

    def __init__(self, kv: ClientOperations, machine: str, written: Container[str], read: Read | None = None) -> None:
        self._read_piece = read or self._read_file
        self._kv = kv
        self._machine = machine
        self._written = written
        self._reading = asyncio.Semaphore(READS_MAX)

    async def serve(self, prefix: bytes, directory: str) -> None:
        """Answer the requests in one queue with the log files in its directory, until the task is cancelled."""
        keys = LogKeys(prefix)
        requests = keys.requests_to(self._machine)
        tasks: dict[bytes, asyncio.Task[None]] = {}

        def begin(request: KeyValue) -> None:
            if request.lease and request.key not in tasks and len(tasks) < REQUESTS_MAX:
                tasks[request.key] = asyncio.create_task(self._answer(keys, request, directory))
                tasks[request.key].add_done_callback(lambda _: tasks.pop(request.key))

        async def follow() -> None:
            async with self._kv.watch(prefix=requests, only="put") as watch:
                (earlier,) = await read(self._kv, page(requests, limit=REQUESTS_MAX))
                for request in earlier.kvs:
                    begin(request)
                async for event in watch:
                    begin(event.kv)

        try:
            await keep_trying(self._kv, "serve logs", follow)
        finally:
            for task in tasks.values():
                task.cancel()

    async def _answer(self, keys: LogKeys, request: KeyValue, directory: str) -> None:
        try:
            name, wanted, waits = _unpack_request(request.value)
            piece = await self._read(os.path.join(directory, name), wanted, HOLD_S_MAX if waits else 0.0)
            head = {field: value for field, value in piece._asdict().items() if field != "data"}
            value = json.dumps(head).encode() + b"\n" + await asyncio.to_thread(zlib.compress, piece.data, 1)
        except (OSError, ValueError, RecursionError) as error:
            problem = shortened(getattr(error, "strerror", None) or str(error), TEXT_BYTES_MAX)
            value = json.dumps({"problem": problem}).encode()
        is_waiting = ModRevision(request.key) == request.mod_revision
        with suppress(RaftKVError):  # the reader says that no answer has come
            await (
                self._kv.txn()
                .if_(is_waiting)
                .then(Put(keys.answer(request.lease), value, lease=request.lease))
                .commit()
            )

    async def _read(self, path: str, wanted: Wanted, hold_s: float) -> Piece:
        deadline = Deadline(hold_s)
        while True:
            is_written = path in self._written
            try:
                piece = await self._read_piece(path, wanted)
            except FileNotFoundError:
                if not is_written:
                    raise
                piece = Piece(wanted.offset, b"", wanted.offset)  # the job is just starting
            if piece.data or not is_written or deadline.has_passed:
                return piece
            wanted = wanted._replace(offset=piece.end, lines=None)
            await asyncio.sleep(POLL_S_MAX)

    async def _read_file(self, path: str, wanted: Wanted) -> Piece:
        async with self._reading:
            return await asyncio.to_thread(read_piece, path, wanted)


def _unpack_request(value: bytes) -> tuple[str, Wanted, bool]:
    """Returns the name of the file, what is wanted of it, and whether to wait. Raises ValueError and RecursionError."""
    match json.loads(value):
        case {
            "name": str(name),
            "offset": int(offset),
            "lines": int() | None as lines,
            "span_bytes": int() | None as span_bytes,
            "waits": bool(waits),
        } if "/" not in name and min(offset, lines or 0, span_bytes or 0) >= 0:
            return name, Wanted(offset, lines, span_bytes), waits
    raise ValueError("this is not a request for a log of the queue")
