"""TLS for the clients: the `tls` argument of `connect` and `Client`, and the SSL context that is made from it.

`ssl` is not imported until the first TLS connection, because that import takes as long as a whole `raftkv get`.
"""

import os
from typing import TYPE_CHECKING, Any, NamedTuple, Sequence

from raftkv.client.sansio.endpoints import split_endpoints
from raftkv.errors import ConfigError
from raftkv.wire import causes

if TYPE_CHECKING:
    import socket
    import ssl

PROTOCOL = "raftkv"  # the name of the native protocol in ALPN


class Tls(NamedTuple):
    """The TLS settings of a client: how it verifies members, and its own certificate.

    All files are in PEM format. When a file changes, new connections to a raftkv cluster use the new contents, so
    certificates can be renewed without a restart.

    Attributes:
        ca_file: The path of the CA certificates to trust. None trusts the CAs of the system.
        cert_file: The path of the client's certificate, for members that require one. None presents no certificate.
        key_file: The path of the private key for `cert_file`. Give both or neither.
        server_name: The name that a member's certificate must have. None expects the host of the member's address.
        verify: Whether to verify the certificates of members. False accepts any certificate, and is for tests only.
    """

    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    server_name: str | None = None
    verify: bool = True


def check_files(tls: Tls) -> None:
    """Raise ConfigError if a file cannot be read, or if only one of certificate and key is given."""
    if (tls.cert_file is None) != (tls.key_file is None):
        raise ConfigError("cert_file and key_file must be used together")
    for path in (tls.ca_file, tls.cert_file, tls.key_file):
        if path is not None and not os.access(path, os.R_OK):
            raise ConfigError(f"{path} cannot be read")


class TlsConnector:
    """Encrypts connections with the settings of one Tls.

    The SSL context is made for the first connection, and again when a file has changed, because a client may run for
    longer than its certificate is valid. If a changed file cannot be used, new connections keep the old context.
    """

    def __init__(self, tls: Tls) -> None:
        check_files(tls)
        self._tls = tls
        self._context: ssl.SSLContext | None = None
        self._common_name: str | None = None
        self._stamps: list[tuple[int, int, int] | None] = []

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the settings, for the lease process. An SSL context cannot be pickled."""
        return TlsConnector, (self._tls,)

    def common_name(self) -> str:
        """The user that the client's certificate names; "" if there is none."""
        if self._common_name is None and self._tls.cert_file is not None:
            from raftkv.common.certificate import common_name

            try:
                with open(self._tls.cert_file, errors="replace") as file:
                    self._common_name = common_name(file.read())
            except OSError:
                return ""  # the file is being replaced, and the next call reads it
        return self._common_name or ""

    def arguments(self, host: str) -> dict[str, Any]:
        """Arguments for loop.create_connection. Raises ConfigError for files that cannot be used."""
        return {"ssl": self._current_context(), "server_hostname": self._tls.server_name or host}

    def wrap(self, sock: "socket.socket", host: str) -> "socket.socket":
        """Encrypt a connection, within the socket's timeout.

        Raises ConfigError, and OSError, which includes ssl's errors.
        """
        return self._current_context().wrap_socket(sock, server_hostname=self._tls.server_name or host)

    def _current_context(self) -> "ssl.SSLContext":
        # Two threads may both make a context, which does no harm.
        stamps = [_stamp(path) for path in (self._tls.ca_file, self._tls.cert_file, self._tls.key_file) if path]
        if self._context is None or stamps != self._stamps:
            self._common_name = None
            try:
                self._context, self._stamps = make_context(self._tls), stamps
            except ConfigError:
                # The new files may be incomplete or not readable yet. The next connection tries again.
                if self._context is None:
                    raise
        return self._context


def make_context(tls: Tls) -> "ssl.SSLContext":
    """Build the SSL context. Raises ConfigError, which names the file that cannot be used."""
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols([PROTOCOL, "http/1.1"])
    if not tls.verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    try:
        if tls.ca_file is not None:
            # Allow trusting an intermediate CA, as etcd and curl do.
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            context.load_verify_locations(tls.ca_file)
        else:
            context.load_default_certs()
    except OSError as error:
        raise ConfigError(
            f"CA file {tls.ca_file}: {_describe(error)}", details={"cause": causes.CA_FILE_UNUSABLE}
        ) from None
    if tls.cert_file is not None:
        try:
            # Without `password`, OpenSSL would prompt on the terminal for an encrypted key.
            context.load_cert_chain(tls.cert_file, tls.key_file, password="")
        except OSError as error:
            raise ConfigError(f"certificate {tls.cert_file} with key {tls.key_file}: {_describe(error)}") from None
    return context


def _stamp(path: str) -> tuple[int, int, int] | None:
    """A value that changes when the file is modified or replaced. None if the file cannot be accessed."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_mtime_ns, found.st_ino, found.st_size


def _describe(error: OSError) -> str:
    return (error.strerror or str(error)) if error.filename or error.errno == 2 else "cannot be used"


def connector(tls: Tls | None, endpoints: "str | Sequence[str]") -> TlsConnector | None:
    """The connector for these endpoints, or None if neither `tls` nor https:// asks for TLS.

    Raises ConfigError if the schemes of the endpoints contradict each other or `tls`.
    """
    parts = split_endpoints(endpoints)
    schemes = {part.strip().partition("://")[0].lower() for part in parts if "://" in part}
    bare = any(part.strip() and "://" not in part for part in parts)
    if "https" in schemes and (bare or "http" in schemes):
        raise ConfigError("some endpoints have https:// and others do not: use it for all, or for none")
    if "http" in schemes and tls is not None:
        raise ConfigError("TLS cannot be used with http:// endpoints: use https://")
    if tls is None and "https" not in schemes:
        return None
    return TlsConnector(tls or Tls())
