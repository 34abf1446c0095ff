"""What the settings of Celery's other brokers and backends mean here: TLS, the key prefix, and transport options."""

import logging
from functools import cache
from os import fspath
from typing import Any, Collection, Final, Mapping
from urllib.parse import quote

from raftkv.client.tls import Tls
from raftkv.errors import ConfigError

logger = logging.getLogger(__name__)

_RETRY_OPTIONS: Final = ("max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout")
_RETRY_HOOKS: Final = ("errback", "callback", "retry_errors", "on_revive")
_OWN_OPTIONS: Final = ("confirm_publish", "confirm_ack", "lease_ttl", "timeout", "global_keyprefix", "client_name")
BROKER_OPTIONS: Final = (*_OWN_OPTIONS, "body_encoding", "deadletter_queue", *_RETRY_OPTIONS, *_RETRY_HOOKS)
"""The `broker_transport_options` that are honoured. kombu itself reads the retry options, and copies policies here."""

_WITHOUT_EFFECT: Final = {
    "visibility_timeout ack_emulation unacked_key unacked_index_key unacked_mutex_key unacked_mutex_expire "
    "unacked_restore_limit unacked_restore_interval unacked_restore_throttle": (
        "a worker keeps its tasks until it fails, and lease_ttl says when others get them"
    ),
    "socket_timeout socket_connect_timeout retry_on_timeout": "the option timeout says how long calls are repeated",
    "socket_keepalive socket_keepalive_options health_check_interval reauth_check_interval max_connections": (
        "the client manages its connections itself"
    ),
    "priority_steps sep": "there are always ten priorities, and unlike with Redis 9 is first and 0 is last",
    "queue_order_strategy": "queues alternate; use priorities of tasks, or workers of their own for urgent queues",
    "fanout_prefix fanout_patterns": "broadcasts always stay within the prefix of the URL",
    "credential_provider": "put the login into the URL, or into RAFTKV_USER and RAFTKV_PASSWORD",
    "polling_interval": "workers wait for messages without polling",
    "master_name min_other_sentinels sentinel_kwargs sentinel_fanout_compat": (
        "name all members in the URL, with commas between them"
    ),
}
_ADVICE: Final = {name: advice for names, advice in _WITHOUT_EFFECT.items() for name in names.split()}

_TLS_FILES: Final = {"ca_certs": "ca_file", "certfile": "cert_file", "keyfile": "key_file"}
_VERIFIES: Final[dict[object, bool]] = {0: False, "none": False, 1: True, "optional": True, 2: True, "required": True}


def check_options(setting: str, options: Mapping[str, Any] | None, honoured: Collection[str] = BROKER_OPTIONS) -> None:
    """Log one warning in each process for an option that has no effect. `setting` is the name of `options` in Celery.

    Raises ConfigError for options of TLS: without them, the connection might not be encrypted.
    """
    for name, value in (options or {}).items():
        if name in honoured or (name, value) == ("queue_order_strategy", "round_robin"):
            continue
        if value and str(name).startswith("ssl"):
            raise ConfigError(
                f"{setting} cannot have {name}: use broker_use_ssl, redis_backend_use_ssl or a URL with raftkv+https://"
            )
        _warn_once(f"{setting}: {name!r} has no effect with raftkv: {_ADVICE.get(name, 'the option is unknown')}")


@cache
def _warn_once(text: str) -> None:
    logger.warning("%s", text)


def key_prefix(options: Mapping[str, Any] | None) -> bytes:
    """Return what the broker's `global_keyprefix` adds to the keys.

    It comes after the prefix of the URL, so that the user's permissions still cover the keys. A backend does not need
    it, because Celery puts its `global_keyprefix` into the names of results.
    """
    name = (options or {}).get("global_keyprefix")
    return b"@" + quote(name, safe=":").encode() + b"/" if name else b""


def tls_from(use_ssl: Any, base: Tls | None = None) -> Tls | None:
    """Return `base` with the changes that `broker_use_ssl` or `redis_backend_use_ssl` asks for.

    The setting is True, or a dict with the keys of Redis or AMQP. Raises ConfigError for a key that cannot be honoured.
    """
    if not use_ssl:
        return base
    if use_ssl is not True and not isinstance(use_ssl, Mapping):
        raise ConfigError(f"Celery's setting for TLS must be True or a dict, not {type(use_ssl).__name__}")
    fields: dict[str, Any] = {}
    for key, value in ({} if use_ssl is True else use_ssl).items():
        name = key.removeprefix("ssl_")
        if value is None:
            continue
        if name in _TLS_FILES:
            fields[_TLS_FILES[name]] = fspath(value)
        elif name == "server_hostname":
            fields["server_name"] = value
        elif name == "cert_reqs":
            level = value.lower().removeprefix("cert_") if isinstance(value, str) else value
            if level not in _VERIFIES:
                raise ConfigError(f"{key} must be ssl.CERT_REQUIRED, CERT_OPTIONAL or CERT_NONE, not {value!r}")
            fields["verify"] = _VERIFIES[level]
        elif name == "check_hostname":
            if str(value).lower() == "false":
                _warn_once(f"{key} has no effect with raftkv: give the name in the certificate as server_hostname")
        else:
            raise ConfigError(
                f"raftkv cannot honour the TLS setting {key}: remove it. It knows ca_certs, certfile, keyfile, "
                "cert_reqs and server_hostname, also with ssl_ in front"
            )
    if "cert_file" in fields:
        fields.setdefault("key_file", fields["cert_file"])  # as in Python's ssl, one file can have both
    return (base or Tls())._replace(**fields)
