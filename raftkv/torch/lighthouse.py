"""A lighthouse for torchft without a single point of failure: each host runs one, and they agree through the cluster.

This file has the thread and the listener of a lighthouse. Its part in the job is in lighthouse_host.py.
"""

import asyncio
import os
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final

from raftkv.api.client import connect
from raftkv.client.process import fork
from raftkv.errors import InvalidRequest, MissingExtra
from raftkv.rendezvous.torchft_quorum import (
    Options,
)
from raftkv.torch.url import with_variables

try:
    from raftkv.torch.lighthouse_calls import ClientConnection
    from raftkv.torch.lighthouse_host import JobHost
except ModuleNotFoundError as error:
    raise MissingExtra(f"a lighthouse needs {error.name}: pip install '.[torchft]' in raftkv's clone") from None

HOST: Final = "127.0.0.1"


class Lighthouse:
    """A lighthouse for the torchft replicas on this host. It decides with those of other hosts who is in a quorum.

    Start one on each host with the same `job`, and pass `address()` to torchft as TORCHFT_LIGHTHOUSE. It runs in a
    background thread, and listens only on the loopback interface. After an outage it rejoins the job, unless the job
    has finished, expired or been closed. The options have the names of torchft's LighthouseServer, and must be the same
    on all hosts.

    Args:
        endpoints: The members of the cluster, as `HOST:PORT,HOST:PORT`.
        job: The id of the job, without a slash.
        min_replicas: The smallest number of replicas in a quorum.
        join_timeout_ms: How long a new quorum waits for replicas that send heartbeats but have not asked for it, in
            milliseconds.
        quorum_tick_ms: How often the rules for a quorum are checked while nothing changes, in milliseconds.
        heartbeat_timeout_ms: The time without a heartbeat after which a replica or a host counts as lost, in
            milliseconds. For a host it is at least 2 seconds.
        port: The port to listen on. 0 chooses a free port.
        **client: Further arguments of `raftkv.Client`.
            Without `user` or `tls`, the login or the TLS files come from RAFTKV_USER, RAFTKV_PASSWORD,
            RAFTKV_CACERT and the related variables, unless RAFTKV_ENDPOINTS names only other addresses.

    Attributes:
        lost: A `threading.Event` that is set when the lighthouse has stopped. It stops by itself when the job has
            finished, expired or been closed, or when other hosts of the job have different options.
        error: Why the lighthouse has stopped by itself, or None.

    Raises:
        InvalidRequest: An option is not a positive integer, or other hosts of the job have different options.
        OSError: The port cannot be opened.
        RaftKVError: The cluster was unavailable for `timeout` (by default ten minutes), or has refused the call.

    Examples:
        ```python
        with Lighthouse("a:2379,b:2379", "run-7", min_replicas=2) as lighthouse:
            os.environ["TORCHFT_LIGHTHOUSE"] = lighthouse.address()
            train()
        ```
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
        self.lost = threading.Event()
        self.error: Exception | None = None
        self._options = Options(min_replicas, join_timeout_ms, quorum_tick_ms, heartbeat_timeout_ms)
        for name, value in self._options._asdict().items():
            if type(value) is not int or not 0 < value < 1 << 31:
                raise InvalidRequest(f"{name} must be a whole number above 0, not {value!r}")
        client = with_variables(client, os.environ, endpoints)
        self._host = JobHost(job, self._options)
        self._port = port
        self._is_stopping = False
        self._started: Future[int] = Future()
        self._loop = asyncio.new_event_loop()
        self._task = self._loop.create_task(self._run(endpoints, client))
        self._thread = fork.new_thread("raftkv-lighthouse", self._run_loop)
        self._thread.start()
        try:
            self._port = self._started.result()
        except BaseException:
            self.shutdown(succeeded=False)
            raise

    def address(self) -> str:
        """Return the address at which the replicas on this host reach the lighthouse.

        Returns:
            The value for TORCHFT_LIGHTHOUSE, such as `http://127.0.0.1:40123`.
        """
        return f"http://{HOST}:{self._port}"

    def shutdown(self, *, succeeded: bool = True) -> None:
        """Stop the lighthouse. The replicas on this host then count as lost.

        The end of a `with` block calls this. The block has succeeded unless it raises; `sys.exit(0)` is a success, too.

        Args:
            succeeded: Whether the work of this host is done. If so, the job finishes when its last connected lighthouse
                stops, and hosts that are cut off cannot continue it. To record that, the call waits for up to 30
                seconds if the cluster is unavailable.
        """
        if not self._is_stopping:  # a second cancellation would interrupt the cleanup
            self._is_stopping, self._host.has_succeeded = True, succeeded
            with suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join()

    def __enter__(self) -> "Lighthouse":
        return self

    def __exit__(self, *exc_info: object) -> None:
        error = exc_info[1] if exc_info else None
        self.shutdown(succeeded=error is None or (isinstance(error, SystemExit) and not error.code))

    # The methods below run in the background thread.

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
