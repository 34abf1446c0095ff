"""Connection settings from options, environment variables and defaults, in this order.

Invalid values are reported before the client connects, with the option or variable that they came from.
"""

from typing import Mapping, NamedTuple

from raftkv.client.options import DEFAULT_TIMEOUT_S, login_of, tls_of, variable
from raftkv.client.sansio.endpoints import parse_endpoints
from raftkv.client.tls import Tls, connector
from raftkv.errors import ConfigError

DEFAULT_ENDPOINTS = "127.0.0.1:2379"
ENDPOINTS_MAX = 64


class Settings(NamedTuple):
    """How to connect to the cluster."""

    endpoints: tuple[str, ...] = (DEFAULT_ENDPOINTS,)
    cluster_name: str | None = None
    timeout_seconds: float = DEFAULT_TIMEOUT_S
    user: str | None = None
    password: str | None = None
    """If this is None although `user` is set, the verb prompts for the password."""
    tls: Tls | None = None


def resolve_settings(options: Mapping[str, object], environment: Mapping[str, str]) -> Settings:
    """Returns the settings. Raises ValueError with a text that names the option or variable and the problem.

    An empty variable counts as unset, as docker-compose files leave it.
    """
    where, text = "--endpoints", options.get("--endpoints")
    if text is None:
        where, text = "RAFTKV_ENDPOINTS", variable(environment, "RAFTKV_ENDPOINTS") or DEFAULT_ENDPOINTS
    cluster_name = options.get("--cluster-name")
    if cluster_name is None:
        cluster_name = variable(environment, "RAFTKV_CLUSTER_NAME")
    timeout = options.get("--timeout", DEFAULT_TIMEOUT_S)
    assert isinstance(text, str)
    assert isinstance(timeout, float)
    if cluster_name == "":
        raise ValueError("--cluster-name is empty")
    user, password = login_of(options, environment)
    cluster_name = None if cluster_name is None else str(cluster_name)
    tls = tls_of(options, environment)
    if tls is None and text.lower().startswith("https://"):
        tls = Tls()
    return Settings(checked_endpoints(text, where), cluster_name, timeout, user, password, tls)


def checked_endpoints(text: str, where: str) -> tuple[str, ...]:
    """Converts `a:1,b:2` to a tuple, with the default port where there is none.

    Raises ValueError that names `where` and the invalid part.
    """
    endpoints = tuple(part.strip() for part in text.split(","))
    if endpoints[0].lower().startswith(("etcd://", "etcds://")):
        return _etcd_endpoints(endpoints, where)
    if len(endpoints) > ENDPOINTS_MAX:
        raise ValueError(f"{where} names {len(endpoints)} endpoints, at most {ENDPOINTS_MAX} are accepted")
    try:
        connector(None, endpoints)  # raises if only some use TLS
        if not all(endpoints):
            raise ConfigError("an endpoint is empty")
        return parse_endpoints(endpoints)
    except ConfigError as error:
        raise ValueError(f"{where}: {error.message}") from None


def _etcd_endpoints(endpoints: tuple[str, ...], where: str) -> tuple[str, ...]:
    """Returns etcd endpoints with their scheme, by which the client recognizes them. Raises ValueError."""
    from raftkv.client.etcd.url import parse

    scheme = endpoints[0].partition("://")[0].lower()
    try:
        return tuple(f"{scheme}://{address}" for address in parse(endpoints, None).addresses)
    except ConfigError as error:
        raise ValueError(f"{where}: {error.message}") from None
