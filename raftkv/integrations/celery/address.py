"""Which cluster a URL of Celery means: raftkv://[USER:PASSWORD@]HOST:PORT,HOST:PORT[/PREFIX], or raftkv+https:// for
TLS.

What the URL leaves out comes from the variables of the command line. A process has one client for each URL.
"""

from os import environ
from typing import Any, Final, Mapping, NamedTuple
from urllib.parse import unquote

import raftkv
from raftkv.client.options import login_of, tls_of
from raftkv.errors import ConfigError

DEFAULT_PREFIX: Final = "celery"
LEASE_TTL_S: Final = 10.0
"""Until others take over from a failed worker or beat."""
TIMEOUT_S: Final = 30.0
"""Of calls.

Celery has no retries that are safe for every write, so the client has to outlast an election, or members that are
frozen.
"""


class Address(NamedTuple):
    """A client, and the prefix of all keys."""

    kv: raftkv.Client
    prefix: bytes


_addresses: dict[object, Address] = {}
"""Their clients also work in forked children, such as the processes of a pool."""


def split(url: str) -> tuple[str, str, str]:
    """Login, endpoints and path. The scheme is gone, or https."""
    scheme, separator, rest = url.rpartition("://")
    hosts, _, path = rest.partition("/")
    login, _, hosts = hosts.rpartition("@")
    if scheme.endswith("https"):
        hosts = ",".join(f"https://{host}" for host in hosts.split(",") if host)
    elif separator and scheme not in ("raftkv", "http"):
        raise ConfigError(f"the URL must begin with raftkv:// or raftkv+https://, not {scheme}://")
    return login, hosts, path.partition("?")[0].strip("/")


def find(url: str, options: Mapping[str, Any] | None = None) -> Address:
    """The client for a URL, connected at its first call. Raises ConfigError."""
    timeout_s = (options or {}).get("timeout", TIMEOUT_S)
    variables = frozenset(item for item in environ.items() if item[0].startswith("RAFTKV_"))
    key = url, timeout_s, variables
    if key not in _addresses:
        login, hosts, path = split(url)
        settings: dict[str, Any] = {"timeout": timeout_s, "client_name": "celery"}
        if login:
            user, _, password = login.partition(":")
            settings |= {"user": unquote(user), "password": unquote(password)}
        if hosts:
            if not login:
                user_found, password_found = login_of({}, environ)
                settings |= {"user": user_found, "password": password_found or ""}
            settings["tls"] = tls_of({}, environ)
        kv = raftkv.Client(hosts, **settings) if hosts else raftkv.Client(**settings)
        _addresses.setdefault(key, Address(kv, (unquote(path) or DEFAULT_PREFIX).encode() + b"/"))
    return _addresses[key]


def without_password(url: str, mask: str = "**") -> str:
    """The URL as it can be shown."""
    before, at, behind = url.rpartition("@")
    scheme, separator, login = before.rpartition("://")
    user, colon, _ = login.partition(":")
    return f"{scheme}{separator}{user}{colon}{mask if colon else ''}{at}{behind}"
