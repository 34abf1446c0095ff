"""Creates the TLS contexts of the client port and the peer port from the settings."""

from typing import Final

from raftkv.server.config.config import DaemonConfig
from raftkv.server.transport.peer_tls import PeerTls
from raftkv.server.transport.tls import TlsContexts, TlsFiles

# ALPN, in order of preference.
# HTTP pages need HTTP/1.1, so it comes before `h2` for clients that offer both (curl, browsers, Prometheus). gRPC
# clients offer only `h2`.
APPLICATION_PROTOCOLS: Final = ("raftkv", "http/1.1", "h2")


def client_tls(config: DaemonConfig) -> TlsContexts | None:
    """TLS of the client port; None if it is not configured. Raises ConfigError."""
    if config.cert_file is None or config.key_file is None:
        return None
    # As in etcd, a configured CA implies that clients must show a certificate.
    asks = config.client_cert_auth or config.trusted_ca_file is not None
    return TlsContexts(TlsFiles(config.cert_file, config.key_file, config.trusted_ca_file, asks), APPLICATION_PROTOCOLS)


def peer_tls(config: DaemonConfig) -> PeerTls | None:
    """TLS of the peer port; None if it is not configured. Raises ConfigError."""
    if config.peer_cert_file is None or config.peer_key_file is None:
        return None
    asks = config.peer_client_cert_auth or config.peer_trusted_ca_file is not None
    files = TlsFiles(config.peer_cert_file, config.peer_key_file, config.peer_trusted_ca_file, asks)
    return PeerTls(files, config.advertise_peer, config.peer_cert_allowed_cn)
