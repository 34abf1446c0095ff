"""gRPC channels to one member: options, TLS, and the metadata of calls."""

from pathlib import Path
from typing import Any, Final

import grpc

from raftkv.client.etcd.rpcs import Rpc
from raftkv.client.sansio.retry import ATTEMPT_TIMEOUT_S_MAX
from raftkv.client.tls import Tls
from raftkv.errors import ConfigError

OPTIONS: Final = [
    ("grpc.max_receive_message_length", -1),  # etcd answers a range with one message of any size
    ("grpc.max_send_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),  # retry.py has its own pauses
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 6000),  # etcd disconnects clients that ping more often than every 5 s
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.ping_timeout_ms", 3000),  # otherwise gRPC waits a minute for the answer to a ping
    ("grpc.http2.max_pings_without_data", 0),  # a watch sends nothing else for hours
    ("grpc.enable_retries", 0),  # retry.py knows what may be repeated
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),  # otherwise the connection outlives the client
]


def options(tls: Tls | None, attempt_timeout_s: float = 0.0) -> list[tuple[str, Any]]:
    # Despite its name, this option is the least time to connect. By default it is short: an RPC that times out while
    # its channel connects has an unknown outcome. A far client asks for more by its attempt timeout.
    connect_ms = int(500 * min(attempt_timeout_s, 60)) if attempt_timeout_s > ATTEMPT_TIMEOUT_S_MAX else 100
    found: list[tuple[str, Any]] = [*OPTIONS, ("grpc.min_reconnect_backoff_ms", connect_ms)]
    if tls is not None and tls.server_name is not None:
        found.append(("grpc.ssl_target_name_override", tls.server_name))
    return found


def credentials(tls: Tls) -> Any:
    """Load the TLS files. Raises ConfigError with the name of a file that cannot be read."""
    ca_file = tls.ca_file or _system_cas()
    try:
        roots, key, certificate = (Path(p).read_bytes() if p else None for p in (ca_file, tls.key_file, tls.cert_file))
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}") from None
    return grpc.ssl_channel_credentials(roots, key, certificate)


def _system_cas() -> str | None:
    """Return the file of the CAs that Python trusts. If there is none, gRPC uses its built-in list."""
    import ssl

    return ssl.get_default_verify_paths().cafile


def metadata(rpc: Rpc, token: str) -> list[tuple[str, str]]:
    """Return the metadata of a call. With `hasleader`, a member without a leader refuses at once instead of waiting."""
    pairs = [] if rpc.leaderless else [("hasleader", "true")]
    return [*pairs, ("token", token)] if token else pairs


def serialize(message: Any) -> bytes:
    return bytes(message.SerializeToString())
