"""A lighthouse for torchft without a single point of failure: one on each host, which meet in the cluster.

This is the thread and the listener of one. What it does in the job is in lighthouse_host.py.
"""

import asyncio
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final

from raftkv.client.client import connect
from raftkv.client.recipes.rendezvous.torchft_quorum import (
    Options,
)
from raftkv.errors import InvalidRequest, MissingExtra

try:
    from raftkv.torch.lighthouse_calls import ClientConnection
    from raftkv.torch.lighthouse_host import JobHost
except ModuleNotFoundError as error:
    raise MissingExtra(f"a lighthouse needs {error.name}: pip install '.[torchft]' in raftkv's clone") from None

HOST: Final = "127.0.0.1"


class Lighthouse:
    """A lighthouse for the replicas on this host: `with Lighthouse("a:2379,b:2379", "job-7", 2) as lighthouse:`.

    Start one on each host with the same `job`, and pass `address()` to torchft as TORCHFT_LIGHTHOUSE. The options are
    those of torchft's LighthouseServer, and have to be the same on all hosts. Further arguments are those of
    `raftkv.Client`. Raises InvalidRequest if the hosts of the job have other options.
    """

    def __init__(
        self,
        endpoints: str,
        job: str,
        min_replicas: int,
        *,
        join_timeout_ms: int = 60_000,
        quorum_tick_ms: int = 100,
        heartbeat_timeout_ms: int = 5_000,
        port: int = 0,
        **client: Any,
    ) -> None:
        """`port` 0: a free one."""
        self.lost = threading.Event()
        """Set when it has stopped by itself: the job has ended, or its hosts have other options. `error` says why."""
        self.error: Exception | None = None
        self._options = Options(min_replicas, join_timeout_ms, quorum_tick_ms, heartbeat_timeout_ms)
        for name, value in self._options._asdict().items():
            if type(value) is not int or not 0 < value < 1 << 31:
                raise InvalidRequest(f"{name} must be a whole number above 0, not {value!r}")
        self._host = JobHost(job, self._options)
        self._port = port
        self._is_stopping = False
        self._started: Future[int] = Future()
        self._loop = asyncio.new_event_loop()
        self._task = self._loop.create_task(self._run(endpoints, client))
        self._thread = threading.Thread(target=self._run_loop, name="raftkv-lighthouse", daemon=True)
        self._thread.start()
        try:
            self._port = self._started.result()
        except BaseException:
            self.shutdown(succeeded=False)
            raise

    def address(self) -> str:
        """The value for TORCHFT_LIGHTHOUSE."""
        return f"http://{HOST}:{self._port}"

    def shutdown(self, *, succeeded: bool = True) -> None:
        """Stop. The replicas on this host count as lost.

        `succeeded`: the work of this host is done. The job then ends with its last connected lighthouse, and hosts
        that are cut off cannot continue it. To record that, this waits for up to 30 s if the cluster is away.
        A `with` block has succeeded unless it raises.
        """
        if not self._is_stopping:  # a second cancellation would interrupt the leaving
            self._is_stopping, self._host.has_succeeded = True, succeeded
            with suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join()

    def __enter__(self) -> "Lighthouse":
        return self

    def __exit__(self, *exc_info: object) -> None:
        error = exc_info[1] if exc_info else None
        self.shutdown(succeeded=error is None or (isinstance(error, SystemExit) and not error.code))

    # All else runs in the thread.

    def _run_loop(self) -> None:
        with suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._task)
        self._loop.close()

    async def _run(self, endpoints: str, client: dict[str, Any]) -> None:
        """Serve until the task is cancelled, or until this host cannot take part in the job any more."""
        try:
            server = await self._loop.create_server(lambda: ClientConnection(self._host), HOST, self._port)
            self._port = server.sockets[0].getsockname()[1]
            try:
                async with connect(endpoints, **client) as kv:
                    await self._host.run(kv, lambda: self._started.set_result(self._port))
            finally:
                server.close()
                for connection in tuple(self._host.clients):
                    connection.close()
        except Exception as error:
            self.error = error
            if not self._started.done():
                self._started.set_exception(error)
        finally:
            self.lost.set()


__all__ = ["Lighthouse"]
