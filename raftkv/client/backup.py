"""Fetches a backup for the asyncio client: finds a member that can give a good one, waits for its copy, and downloads
it.

`blocking/backup.py` is generated from this file. The requests are described in wire/protocol.py.
"""

from asyncio import sleep
from contextlib import suppress
from hashlib import sha256
from inspect import isawaitable
from time import monotonic
from typing import Any, Awaitable, Callable, Final, Mapping, Sequence
from zlib import crc32

from raftkv.client.sansio.retry import REFUSED_LOGINS, STALE_LOGINS
from raftkv.errors import (
    ClusterMismatch,
    Corruption,
    DeadlineExceeded,
    InvalidRequest,
    RaftKVError,
    Unreachable,
    from_code,
)
from raftkv.wire.backup import trailer
from raftkv.wire.commands import Answer, Command
from raftkv.wire.protocol import BACKUP_CLOSE, BACKUP_OPEN, BACKUP_READ, BACKUP_WAIT
from raftkv.wire.users import AUTH_STATUS

PIECE_BYTES: Final = 1 << 20
ROUND_PAUSE_S: Final = 0.25
CLOSE_TIMEOUT_S: Final = 1.0
# A member that stops answering pings is given up within seconds. The limits below are for one whose disk is stuck.
STALL_S: Final = 60.0
# The file of a copy does not grow while it waits for another copy, is synced, or is verified. That may take as long as
# a very slow disk needs for it.
SLOWEST_BYTES_PER_S: Final = 5_000_000
OLDER_MEMBER_TIMEOUT_S: Final = 3600.0  # up to version 0.3.0, a member reports no progress

# Every other member would give the same answer.
_FINAL_CODES: Final = REFUSED_LOGINS | STALE_LOGINS | {"permission_denied", "unsupported", "client_closed"}


class AsyncDownload:
    """One call of `backup`, whose docstring explains the arguments. `ask` sends a command to one member."""

    def __init__(
        self,
        ask: Callable[[str, Command, float], Awaitable[Answer]],
        write: Callable[[bytes], object],
        restart: Callable[[], object] | None,
        progress: Callable[[str, int, int], object] | None,
        *,
        stale: bool,
        timeout_s: float,
    ) -> None:
        self._ask = ask
        self._write = write
        self._restart = restart
        self._progress = progress or (lambda step, done_bytes, total_bytes: None)
        self._is_stale = stale
        self._timeout_s = timeout_s
        self._written_bytes = 0

    async def run(self, addresses: Sequence[str]) -> Mapping[str, Any]:
        """Ask the members in turn.

        Within the timeout, ask those again whose refusal may pass, as during an election.
        """
        deadline = monotonic() + self._timeout_s
        errors: dict[str, RaftKVError] = {}
        while True:
            for address in addresses:
                try:
                    if self._written_bytes and self._restart is not None:
                        await _call(self._restart)
                        self._written_bytes = 0
                    return {**await self._fetch(address), "endpoint": address, "stale": self._is_stale}
                except _BadFunction as error:
                    raise InvalidRequest(str(error)) from None
                except RaftKVError as error:
                    if error.code in _FINAL_CODES or (self._written_bytes and self._restart is None):
                        raise
                    errors[address] = error
            addresses = [address for address in addresses if errors[address].retryable]
            if not addresses or monotonic() + ROUND_PAUSE_S >= deadline:
                raise _error_of_all(errors)
            await sleep(ROUND_PAUSE_S)

    async def _fetch(self, address: str) -> Mapping[str, Any]:
        revision = 0 if self._is_stale else await self._current_revision(address)
        command = [BACKUP_OPEN, {"stale": self._is_stale}]
        opened = (await self._ask(address, command, max(self._timeout_s, OLDER_MEMBER_TIMEOUT_S)))[1]
        try:
            if isinstance(revision, RaftKVError):
                raise revision
            made = await self._wait_for_copy(address, opened)
            # An older member may have lost its store, and since the read the address may lead to another member.
            if not made["cluster_id"]:
                raise Unreachable("this member has no store, so its backup would be empty")
            if made["revision"] < revision:
                raise Unreachable(f"its copy has revision {made['revision']}, but the cluster is at {revision}")
            return await self._download(address, made)
        finally:
            with suppress(RaftKVError):  # then the member closes it after a while
                await self._ask(address, [BACKUP_CLOSE, opened["id"]], CLOSE_TIMEOUT_S)

    async def _current_revision(self, address: str) -> int | RaftKVError:
        """The revision of a linearizable read.

        Up to version 0.3.0, a member copies whatever it has, so it must be asked first.

        Raises the error of a member that is not current. A refusal of the read as such is returned: the request for the
        backup will be refused as well, with a message that is about backups.
        """
        try:
            return int((await self._ask(address, [AUTH_STATUS, 0], self._timeout_s))[1])  # it needs no key
        except RaftKVError as error:
            if error.retryable or error.code in REFUSED_LOGINS:
                raise
            return error

    async def _wait_for_copy(self, address: str, state: Mapping[str, Any]) -> Mapping[str, Any]:
        copied_bytes, grown_at = 0, monotonic()
        while "size_bytes" not in state:
            if state["copied_bytes"] > copied_bytes:
                copied_bytes, grown_at = state["copied_bytes"], monotonic()
            stalled_s = monotonic() - grown_at
            if stalled_s > max(self._timeout_s, STALL_S + state["expected_bytes"] / SLOWEST_BYTES_PER_S):
                raise DeadlineExceeded(
                    f"its copy of the store has made no progress for {stalled_s:.0f} s: check its disk"
                )
            await _call(self._progress, "copy", copied_bytes, max(copied_bytes, state["expected_bytes"]))
            state = (await self._ask(address, [BACKUP_WAIT, state["id"]], max(self._timeout_s, STALL_S)))[1]
        return state

    async def _download(self, address: str, made: Mapping[str, Any]) -> Mapping[str, Any]:
        """Write the store's file and the trailer. Returns `made` with the size and the checksum of both together."""
        checksum, digest = 0, sha256()
        while self._written_bytes < made["size_bytes"]:
            command = [BACKUP_READ, made["id"], self._written_bytes, PIECE_BYTES]
            data = (await self._ask(address, command, max(self._timeout_s, STALL_S)))[1]
            if not data:
                break
            checksum = crc32(data, checksum)
            digest.update(data)
            await self._pass_on(data)
            await _call(self._progress, "download", self._written_bytes, made["size_bytes"])
        if (self._written_bytes, checksum) != (made["size_bytes"], made["checksum"]):
            arrived = f"{self._written_bytes} of {made['size_bytes']} bytes arrived"
            raise Corruption(f"{arrived}, or the checksum does not match: fetch it again")
        end = trailer(self._written_bytes, digest.digest())
        await self._pass_on(end)
        return {**made, "size_bytes": self._written_bytes, "checksum": crc32(end, checksum)}

    async def _pass_on(self, data: bytes) -> None:
        self._written_bytes += len(data)
        count = await _call(self._write, data)
        if type(count) is int and 0 < count < len(data):
            raise _BadFunction(f"`write` took {count} of {len(data)} bytes: it must take all, as `socket.sendall` does")


class _BadFunction(Exception):
    """A function of the caller does not work as it must. No other member would help."""


async def _call(function: Callable[..., object], *arguments: object) -> object:
    """Call a function of the caller. Only a client for asyncio can wait for one that is `async`."""
    result = function(*arguments)
    if isawaitable(result):
        result = await result
    if isawaitable(result):
        getattr(result, "close", lambda: None)()  # otherwise Python would warn of it, too
        raise _BadFunction(f"{function!r} returns an awaitable, which this client cannot wait for")
    return result


def _error_of_all(errors: Mapping[str, RaftKVError]) -> RaftKVError:
    """One error with the reason of each member.

    Its code is that of the first member that had more to say than `unreachable`.
    """
    chosen = min(errors.values(), key=lambda error: error.code == "unreachable")
    # A member that knows no leader answers `not_leader`, whose text would send the reader to the leader for a backup.
    reasons = {
        address: "no leader confirms that it is current" if error.code == "not_leader" else error.message
        for address, error in errors.items()
    }
    text = ", ".join(f"{address} ({reason})" for address, reason in reasons.items())
    if any(map(is_of_another_cluster, errors.values())):
        return two_clusters_error(text)
    return from_code(
        chosen.code, f"no member gave a backup: {text}", may_have_happened=False, details={"endpoints": reasons}
    )


def is_of_another_cluster(error: RaftKVError) -> bool:
    """Whether a member was refused because the client has talked to one of another cluster first."""
    return "belongs to cluster" in error.message


def two_clusters_error(reasons: str) -> ClusterMismatch:
    """Only the operator knows which of the two is the current one. Even a stale backup must not be a guess."""
    return ClusterMismatch(
        "the endpoints belong to different clusters, so name only members of the one to save (see `raftkv doctor`): "
        f"{reasons}"
    )
