"""TLS between members: checks that a member shows its own certificate.

Each side shows a certificate signed by the peer CA. That alone would let any member impersonate another. So the
certificate must also name the host where the member listens for peers, or the member itself. A member may have moved,
so the host that it announces is accepted, unless the certificate belongs to another known member. If certificates name
no hosts, certain common names can be required instead (peer_cert_allowed_cn).
"""

import asyncio
import ssl
from typing import Callable, Mapping

from raftkv.common.units import NodeId
from raftkv.errors import ConfigError
from raftkv.server.transport.addresses import split_address
from raftkv.server.transport.tls import (
    Loaded,
    TlsContexts,
    TlsFiles,
    describe_tls_error,
    handshake_with_itself,
    matches_host,
    names_in,
    names_of,
)


class PeerTls:
    """Loads the certificates of the peer port and checks those of other members.

    `address` is where the others reach this member. Raises ConfigError.
    """

    def __init__(self, files: TlsFiles, address: str, allowed_common_name: str | None = None) -> None:
        self._files, self._address = files, address
        self.allowed_common_name = allowed_common_name  # One name, or several separated by commas.
        parts = [part.strip() for part in (allowed_common_name or "").split(",")]
        # The whole setting, commas included, is an allowed name too, because a common name may contain commas. Empty
        # parts are ignored.
        self._allowed_common_names = {allowed_common_name, *filter(None, parts)}
        # Returns the name and peer address that the cluster has recorded for each member. PeerRegistry sets this
        # callback.
        self.known_members: Callable[[], Mapping[NodeId, tuple[str, str]]] = dict
        self.contexts = TlsContexts(files, refusal=self._own_refusal)

    @property
    def is_mutual(self) -> bool:
        """Whether members authenticate each other."""
        return self._files.asks_certificate

    def server_name(self, address: str) -> str:
        """The host name that the certificate of the member at this address must contain."""
        return split_address(address)[0]

    def _own_refusal(self, loaded: Loaded) -> str | None:
        """Why a member with the same settings and the same CA file would refuse this member; None if it would not."""
        host, refused = self.server_name(self._address), f"other members would refuse {self._files.cert_file}"
        try:
            common_name, _ = names_in(handshake_with_itself(loaded, host))
        except (ssl.SSLError, ValueError) as error:  # ValueError: the host is no valid name
            return (
                f"{refused}: {describe_tls_error(error).rstrip('.')}. It must be valid now, for {host}, for serverAuth "
                f"and clientAuth, and come from a CA of {self._files.ca_file or 'the system'}"
            )
        if self.is_mutual and self.allowed_common_name is not None and common_name not in self._allowed_common_names:
            return f"{refused}: its common name {common_name!r} is not in peer_cert_allowed_cn"
        return None

    def check_certificate(
        self, transport: asyncio.BaseTransport, node_id: NodeId, name: str, address: str
    ) -> str | None:
        """The reason to reject a member's certificate; None if it is the member's own, or if none is required.

        `node_id`, `name` and `address` (for peers) are taken from the member's Hello.
        """
        if not self.is_mutual:
            return None
        common_name, names = names_of(transport)
        if self.allowed_common_name is not None:
            if common_name in self._allowed_common_names:
                return None
            return f"the certificate of {name!r} is that of {common_name!r}, not of {self.allowed_common_name!r}"
        names = names or [common_name]  # old certificates have no subjectAltName
        known = dict(self.known_members())
        recorded_name, recorded_address = known.pop(node_id, (name, ""))
        if _belongs_to(recorded_name, recorded_address, common_name, names):
            return None
        for other_name, other_address in known.values():
            if _belongs_to(other_name, other_address, common_name, names):
                return f"the certificate that {name!r} shows is that of {other_name!r}: it is for {', '.join(names)}"
        if _belongs_to(recorded_name, address, common_name, names):
            return None
        host = _host_of(address) or "its host"
        return (
            f"the certificate of {name!r} is for {', '.join(names) or 'no name'}, not for {host} or {recorded_name!r}"
        )


def _belongs_to(name: str, address: str, common_name: str, names: list[str]) -> bool:
    """Whether a certificate belongs to the member with this name at this address."""
    host = _host_of(address)
    return (host != "" and matches_host(host, names)) or matches_host(name, [*names, common_name])


def _host_of(address: str) -> str:
    try:
        return split_address(address)[0]
    except ConfigError:
        return ""
