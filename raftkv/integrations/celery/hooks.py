"""Patches for what Celery and kombu have no interface for: URLs with several members, and mingle and gossip.

kombu parses a URL itself when it fails over and when it hides a password, and cannot parse a URL with several members.
So those functions are wrapped. The wrappers pass the URLs of all other brokers on unchanged.
"""

import sys
from contextlib import suppress
from functools import wraps
from importlib import import_module
from typing import Any, Callable
from urllib.parse import unquote

import kombu.connection
import kombu.utils.url
from kombu.transport import virtual

from raftkv.client.process.private_names import require
from raftkv.errors import ConfigError
from raftkv.integrations.celery.address import NOT_ENCODED, parse, without_password

# A failover finds the transport by its scheme. With lazy imports, a statement would not load that module.
import_module("raftkv.integrations.celery.alias")


class _Alternate(str):
    """A URL to fail over to. Its text has no password, because `inspect stats` shows it."""

    url: str


def _is_ours(url: object) -> bool:
    return isinstance(url, str) and url.lstrip().startswith(("raftkv://", "raftkv+"))


def _move_login(connection: Any) -> None:
    """Move the login from the URL in `hostname` to `userid` and `password`. Raises ConfigError.

    Celery shows `hostname` in its output, but hides `password`.
    """
    text = connection.hostname or ""
    url = parse(text.strip())
    if "://" not in text:
        if _is_ours(first := connection._initial_params["hostname"]):  # a failover to a bare HOST:PORT
            url = parse(first)._replace(hosts=url.hosts)
        else:  # kombu has parsed the URL, or the program gave the parts
            port = f":{connection.port}" if connection.port and url.hosts and ":" not in url.hosts else ""
            url = url._replace(hosts=url.hosts + port, path=url.path or connection.virtual_host.strip("/"))
    if url.login:
        user, _, password = url.login.partition(":")
        connection.userid, connection.password = unquote(user), unquote(password)
    port = url.hosts.partition(",")[0].rpartition(":")[2]
    connection.port = int(port) if port.isdecimal() else None
    connection.hostname, connection.uri_prefix = str(url._replace(login="")), None


def adopt(connection: Any) -> None:
    """Remove the passwords from everything that a kombu connection displays. Raises ConfigError."""
    if any("@" in url and "://" not in url for url in connection.alt):
        raise ConfigError(NOT_ENCODED)  # kombu has split the URL at a semicolon in the password
    _move_login(connection)
    for index, url in enumerate(connection.alt):
        if not isinstance(url, _Alternate):
            if _is_ours(url):
                parse(url.strip())  # an invalid URL is refused now, and not in an outage
            connection.alt[index] = hidden = _Alternate(without_password(url))
            hidden.url = url


def hosts_of_all_urls(connection: Any) -> str:
    """Return the hosts of the connection's URLs if the URLs differ only in their hosts, otherwise an empty string.

    Such URLs name members of one cluster.
    """
    texts = [url.url.strip() for url in connection.alt]
    if len(texts) < 2 or not _is_ours(texts[0]) or not all(_is_ours(text) or "://" not in text for text in texts):
        return ""
    first = parse(texts[0])
    urls = [parse(text) if "://" in text else first._replace(hosts=text) for text in texts]
    is_one_cluster = all(url._replace(hosts=first.hosts) == first for url in urls)
    return ",".join(url.hosts for url in urls) if is_one_cluster else ""


def allow_mingle_and_gossip() -> None:
    """Add raftkv to the transports that support mingle and gossip.

    A worker creates the transport just before it checks these lists. Other programs do not load these modules.
    """
    for module, step in (("mingle", "Mingle"), ("gossip", "Gossip")):
        if loaded := sys.modules.get(f"celery.worker.consumer.{module}"):
            getattr(loaded, step).compatible_transports.add("raftkv")


def _wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    original = getattr(owner, name)
    setattr(owner, name, wraps(original)(lambda *args, **options: wrapper(original, *args, **options)))


def _parse_url(original: Callable[..., Any], url: str) -> Any:
    url = url.url if isinstance(url, _Alternate) else url
    return {"transport": "raftkv", "hostname": url} if _is_ours(url) else original(url)


def _init_params(original: Callable[..., None], connection: Any, *args: Any, **options: Any) -> None:
    original(connection, *args, **options)
    if connection.transport_cls == "raftkv":
        with suppress(ConfigError):  # `adopt` raises it, when the connection is used
            _move_login(connection)


def _sanitize_url(original: Callable[..., Any], url: Any, *args: Any, **options: Any) -> Any:
    return without_password(url, *args, **options) if _is_ours(url) else original(url, *args, **options)


require(
    "kombu",
    "5.7",
    {
        kombu.connection: "parse_url",
        kombu.connection.Connection: "_init_params ._initial_params",
        kombu.utils.url: "sanitize_url",
        virtual.Channel: "_put _get _size _purge _delete _new_queue _has_queue ._queue_bind _lookup",
        virtual.exchange.FanoutExchange: "._put_fanout",
    },
)
_wrap(kombu.connection, "parse_url", _parse_url)
_wrap(kombu.connection.Connection, "_init_params", _init_params)
_wrap(kombu.utils.url, "sanitize_url", _sanitize_url)
if hasattr(_reports := sys.modules.get("celery.app.utils"), "sanitize_url"):  # since Celery 5.7
    _wrap(_reports, "sanitize_url", _sanitize_url)
