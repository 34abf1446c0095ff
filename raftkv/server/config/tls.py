"""Creates the TLS contexts of the client port, of the peer port and of a join from the settings."""

import ssl
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv.common.certificate import issuers_in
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


def join_context(config: DaemonConfig) -> ssl.SSLContext | None:
    """The context for connections to the client ports of other members; None without TLS. Raises ConfigError, OSError.

    `trusted_ca_file` is not enough to verify them. Clusters whose clients log in with passwords leave it unset, because
    it makes client certificates mandatory.
    """
    # If this member has a certificate for its client port, the other members use TLS there, too.
    tls = client_tls(config)
    if tls is None:
        return None
    context = tls.client()
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # A chain often ends with an intermediate CA.
    if config.trusted_ca_file is None and config.peer_trusted_ca_file is not None:
        context.load_verify_locations(config.peer_trusted_ca_file)
    if issuers := issuers_in(Path(tls.files.cert_file).read_text("ascii", "ignore")):
        context.load_verify_locations(cadata=issuers)
    if config.cacert is not None:
        # The variable may be meant for another account, so an unusable file must not stop a join that does not need it.
        with suppress(OSError):
            context.load_verify_locations(config.cacert)
    return context


def peer_tls(config: DaemonConfig) -> PeerTls | None:
    """TLS of the peer port; None if it is not configured. Raises ConfigError."""
    if config.peer_cert_file is None or config.peer_key_file is None:
        return None
    asks = config.peer_client_cert_auth or config.peer_trusted_ca_file is not None
    files = TlsFiles(config.peer_cert_file, config.peer_key_file, config.peer_trusted_ca_file, asks)
    return PeerTls(files, config.advertise_peer, config.peer_cert_allowed_cn)
