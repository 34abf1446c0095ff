"""Decides which ports of a member admit more than they should. The codes are those of raftkv/wire/exposures.py."""

import logging

from raftkv.common.certificate import Trust, have_common_ca
from raftkv.server.config.config import DaemonConfig, is_loopback
from raftkv.server.transport.peer_tls import PeerTls
from raftkv.server.transport.tls import TlsContexts
from raftkv.wire.exposures import (
    CLIENT_PORT_WITHOUT_TLS,
    CLIENT_PORT_WITHOUT_USERS,
    PEER_PORT_ON_NETWORK,
    PEER_PORT_OPEN,
    PEER_PORT_SHARES_CA,
    describe_exposure,
)

log = logging.getLogger("raftkv")


class Exposures:
    """Judges the ports by the settings, and by the certificates that are in use now."""

    def __init__(self, config: DaemonConfig, client_tls: TlsContexts | None, peer_tls: PeerTls | None) -> None:
        self._name = config.name
        self._is_client_port_local = all(map(is_loopback, config.listen))
        self._is_peer_port_local = all(map(is_loopback, config.listen_peer))
        self._client_tls, self._peer_tls = client_tls, peer_tls
        self._compared: tuple[Trust, Trust] | None = None
        self._have_common_ca = False
        self._logged: list[str] = []

    def find(self, *, has_users: bool) -> list[str]:
        """The codes that apply while authentication is on, or while it is off."""
        of_peer_port = self._of_peer_port_with_users() if has_users else self._of_peer_port_without_users()
        if self._is_client_port_local:
            return of_peer_port
        if not has_users:
            return [CLIENT_PORT_WITHOUT_USERS, *of_peer_port]
        return [*of_peer_port, CLIENT_PORT_WITHOUT_TLS] if self._client_tls is None else of_peer_port

    def _of_peer_port_without_users(self) -> list[str]:
        if self._is_peer_port_local or (self._peer_tls is not None and self._peer_tls.is_mutual):
            return []
        # Beside a client port that admits everyone, the peer port gives no further right.
        asks_certificate = self._client_tls is not None and self._client_tls.files.asks_certificate
        return [PEER_PORT_ON_NETWORK] if self._is_client_port_local or asks_certificate else []

    def _of_peer_port_with_users(self) -> list[str]:
        if self._peer_tls is None or not self._peer_tls.is_mutual:
            return [PEER_PORT_OPEN]
        if self._client_tls is None or self._peer_tls.allowed_common_name is not None:
            return []
        # A CA file may have hundreds of certificates, so they are compared only after a reload.
        trusts = (self._client_tls.trust, self._peer_tls.contexts.trust)
        if trusts != self._compared:
            self._compared, self._have_common_ca = trusts, have_common_ca(*trusts)
        return [PEER_PORT_SHARES_CA] if self._have_common_ca else []

    def log_new(self, *, has_users: bool) -> None:
        """Log a warning for each code that did not apply at the previous call."""
        codes = self.find(has_users=has_users)
        for code in codes:
            if code not in self._logged:
                log.warning("%s; %s", *describe_exposure(code, [self._name]))
        self._logged = codes
