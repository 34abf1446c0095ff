"""Finds the cluster for a Celery URL: raftkv://[USER:PASSWORD@]HOST:PORT,HOST:PORT[/PREFIX].

raftkv+https:// selects TLS. Whatever the URL leaves out comes from the RAFTKV_ environment variables. A process has one
client for each URL.
"""

import re
from os import environ
from typing import Any, Final, Mapping, NamedTuple, Sequence
from urllib.parse import parse_qsl, unquote

import raftkv
from raftkv.client.options import login_of, tls_of
from raftkv.errors import ConfigError
from raftkv.integrations.celery.options import key_prefix, tls_from

DEFAULT_PREFIX: Final = "celery"
LEASE_TTL_S: Final = 10.0
"""The default time until other processes take over from a failed worker or beat."""
TIMEOUT_S: Final = 30.0
"""The default timeout of calls.

Celery cannot safely retry every write, so the client itself has to outlast an election, or members that hang.
"""


class Address(NamedTuple):
    """A client, and the prefix of all keys."""

    kv: raftkv.Client
    prefix: bytes


_addresses: dict[object, Address] = {}
"""The addresses found so far. Their clients also work in forked children, such as the processes of a pool."""

_NEXT_URL: Final = re.compile(r";\s*(?=[\w+]+://)")
_HOSTS: Final = re.compile(r"(\s*(\[[^\]]*\]|[^:,]*)(:\d+)?\s*(,|$))*+")
NOT_ENCODED: Final = (
    "the URL of raftkv is not valid: write raftkv://USER:PASSWORD@HOST:PORT,HOST:PORT/PREFIX, "
    "with %2F for /, %3B for ; and %40 for @ in the password and the prefix"
)
"""This message does not quote the URL, because any part of an invalid URL may belong to the password."""


class Url(NamedTuple):
    """The parts of one URL, still percent-encoded."""

    is_secure: bool
    login: str
    hosts: str
    path: str
    query: str

    def __str__(self) -> str:
        login, path, query = self.login and f"{self.login}@", self.path and f"/{self.path}", self.query
        return f"raftkv{'+https' * self.is_secure}://{login}{self.hosts}{path}{query and '?'}{query}"


def parse(url: str) -> Url:
    """Split one URL into its parts. Raises ConfigError, whose message never contains the password."""
    scheme, rest = url.split("://", 1) if re.match(r"[\w+]+://", url) else ("raftkv", url)
    if scheme.removeprefix("raftkv+") not in ("raftkv", "http", "https"):
        raise ConfigError(f"the URL must begin with raftkv:// or raftkv+https://, not {scheme}://")
    login, at, _ = rest.partition("/")[0].rpartition("@")
    location, _, query = rest[len(login + at) :].partition("?")
    hosts, _, path = location.partition("/")
    # After a bare slash in the password, the real hosts are in what looks like the path.
    if not _HOSTS.fullmatch(hosts) or re.search(r"@.*:\d", path + query):
        raise ConfigError(NOT_ENCODED)
    return Url(scheme.endswith("https"), login, hosts, path.strip("/"), query)


def _parse_all(urls: str | Sequence[str]) -> Url:
    """Merge several URLs that name members of one cluster, so that one client fails over between the members."""
    first, *others = map(parse, _NEXT_URL.split(urls) if isinstance(urls, str) else urls)
    if any(other._replace(hosts=first.hosts) != first for other in others):
        raise ConfigError("for results, beat and guard(), several URLs may differ only in their hosts and ports")
    return first._replace(hosts=",".join(url.hosts for url in (first, *others)))


def find(url: str | Sequence[str], options: Mapping[str, Any] | None = None, use_ssl: Any = None) -> Address:
    """The client for a URL, connected at its first call. Raises ConfigError.

    `options` are transport options, and `use_ssl` is `broker_use_ssl` or `redis_backend_use_ssl`.
    """
    options = options or {}
    timeout_s, name = options.get("timeout") or TIMEOUT_S, options.get("client_name") or "celery"
    variables = frozenset(item for item in environ.items() if item[0].startswith("RAFTKV_"))
    parts = _parse_all(url)
    key = parts, timeout_s, name, tls_from(use_ssl), variables
    if key not in _addresses:
        in_query = {name: value for name, value in parse_qsl(parts.query) if name.startswith("ssl_")}
        tls = tls_from(in_query, tls_from(use_ssl, tls_of({}, environ)))
        settings: dict[str, Any] = {"timeout": timeout_s, "client_name": name, "tls": tls}
        if parts.login:
            user, _, password = parts.login.partition(":")
            settings |= {"user": unquote(user), "password": unquote(password)}
        elif parts.hosts:
            user_found, password_found = login_of({}, environ)
            settings |= {"user": user_found, "password": password_found or ""}
        hosts = parts.hosts
        if parts.is_secure:
            hosts = ",".join(f"https://{host}" for host in hosts.split(",") if host)
            settings["tls"] = tls or raftkv.Tls()  # also for the endpoints of the environment
        kv = raftkv.Client(hosts, **settings) if hosts else raftkv.Client(**settings)
        _addresses.setdefault(key, Address(kv, (unquote(parts.path) or DEFAULT_PREFIX).encode() + b"/"))
    return _addresses[key]


def find_broker(url: str | Sequence[str], options: Mapping[str, Any] | None, use_ssl: Any) -> Address:
    """Like `find`, with the broker's `global_keyprefix`."""
    kv, prefix = find(url, options, use_ssl)
    return Address(kv, prefix + key_prefix(options))


def without_password(url: str, mask: str = "**") -> str:
    """The URL, or several with semicolons between them, as it can be shown."""
    return ";".join(
        re.sub(r"(?s)^((?:[\w+]+://)?+[^:]*:).*@", lambda found: f"{found[1]}{mask}@", each)
        for each in _NEXT_URL.split(url)
    )
