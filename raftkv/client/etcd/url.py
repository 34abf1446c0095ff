"""Parses the endpoints of an etcd cluster: `etcd://a:2379,b:2379`, or `etcds://` for TLS.

This module does not import gRPC, so that mistakes are reported before that import.
"""

from typing import Final, NamedTuple, Sequence

from raftkv.client.sansio.endpoints import parse_endpoints, split_endpoints
from raftkv.client.tls import Tls, check_files
from raftkv.common.input_text import without_login
from raftkv.errors import ConfigError

PLAIN, ENCRYPTED = "etcd", "etcds"
_SCHEMES: Final = (PLAIN, ENCRYPTED)


class EtcdTarget(NamedTuple):
    """The addresses in the given order, and the TLS options (None without TLS)."""

    addresses: tuple[str, ...]
    tls: Tls | None


def parse(endpoints: str | Sequence[str], tls: Tls | None, cluster_name: str | None = None) -> EtcdTarget:
    """Parse the endpoints. All have the same scheme, so it is enough to give it for the first.

    Raises ConfigError that names the wrong part.
    """
    if cluster_name is not None:
        raise ConfigError("an etcd cluster has no name that a client could pin: leave cluster_name out")
    addresses: list[str] = []
    schemes: set[str] = set()
    for part in (part.strip() for part in split_endpoints(endpoints)):
        scheme, has_scheme, rest = part.partition("://")
        if has_scheme:
            if scheme.lower() not in _SCHEMES:
                raise ConfigError(
                    f"endpoint {without_login(part)!r}: either all endpoints are etcd://, or all are etcds://"
                )
            schemes.add(scheme.lower())
        address = (rest if has_scheme else part).rstrip("/")
        if address:
            addresses.append(address)
    if len(schemes) > 1:
        raise ConfigError("endpoints with and without TLS: use either etcd:// or etcds:// for all of them")
    if tls is None and ENCRYPTED in schemes:
        tls = Tls()
    if tls is not None:
        if not tls.verify:
            raise ConfigError("gRPC cannot skip certificate verification: set ca_file instead of verify=False")
        check_files(tls)
    return EtcdTarget(parse_endpoints(addresses), tls)


def without_scheme(address: str) -> str:
    """HOST:PORT of an endpoint with or without a scheme."""
    scheme, has_scheme, rest = address.partition("://")
    return rest.rstrip("/") if has_scheme and scheme.lower() in _SCHEMES else address
