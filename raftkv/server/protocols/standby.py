"""The ports of a process that runs no member: it waits to join, has found another cluster, or has lost its data.

A restart would not help in any case, so /livez passes. Every other request is refused with the reason, which
/readyz, `raftkv status` and `raftkv doctor` then show. Clients go on to the next member, as if this one were down.
"""

import asyncio
from types import TracebackType
from typing import Final

from raftkv.errors import Unreachable
from raftkv.server.config.config import DaemonConfig
from raftkv.server.host.systemd import notify
from raftkv.server.protocols.client_port import HTTP2, NATIVE, ClientPort, Refusal, refuse
from raftkv.server.protocols.http.cors import BrowserPolicy
from raftkv.server.protocols.http.server import build_standby_server
from raftkv.server.transport.tls import TlsContexts

TLS_RELOAD_SECONDS: Final = 0.5


class Standby:
    """Listens on the client port and on the port for health checks during its `async with` block."""

    def __init__(self, config: DaemonConfig, tls: TlsContexts | None, cause: str, reason: str) -> None:
        """`tls` is used for the client port only. `cause` is from wire/causes.py, and `reason` is its message."""
        self._cause, self._reason = cause, reason
        self._config = config
        self._tls = tls
        self._ports = {config.listen: self._new_port(self._tls)}
        if config.listen_metrics:
            self._ports[config.listen_metrics] = self._new_port(None)
        self._reload: asyncio.TimerHandle | None = None

    def say(self, cause: str, reason: str) -> None:
        """Refuse requests with this reason from now on, and report it to systemd."""
        self._cause = cause
        if reason != self._reason:
            self._reason = reason
            # READY=1 is sent although no member runs yet, because `systemctl start` would otherwise keep blocking.
            notify(f"READY=1\nSTATUS={' '.join(reason.split())}")

    async def __aenter__(self) -> "Standby":
        """Raises ConfigError if an address cannot be used."""
        for addresses, port in self._ports.items():
            await port.start(*addresses)
        self._reload_tls()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._reload is not None:
            self._reload.cancel()
        for port in self._ports.values():
            await port.close()

    def _new_port(self, tls: TlsContexts | None) -> ClientPort:
        port = ClientPort(
            lambda: refuse(NATIVE, Unreachable(self._reason, details={"cause": self._cause})),
            build_standby_server(lambda: self._reason, BrowserPolicy.of(self._config)),
            self._config.limits,
            tls=tls,
        )
        # An HTTP/2 connection is closed without sending anything. A gRPC client treats any HTTP/2 frame as a successful
        # connection, and would then reconnect without backoff.
        port.factories[HTTP2] = lambda: Refusal(b"")
        return port

    def _reload_tls(self) -> None:
        """Reload changed certificates periodically, because one may expire while this process is on standby."""
        if self._tls is not None:
            self._tls.reload_if_changed()
            self._reload = asyncio.get_running_loop().call_later(TLS_RELOAD_SECONDS, self._reload_tls)
