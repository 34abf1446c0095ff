"""The settings of Celery's backend for Redis: each is honoured, or named in a warning with what to use instead."""

from typing import Any, Final
from urllib.parse import parse_qsl

from raftkv.integrations.celery.address import Address, find
from raftkv.integrations.celery.options import _warn_once, check_options
from raftkv.integrations.celery.task_retries import RetryPolicy

HONOURED: Final = frozenset(["timeout", "client_name", "global_keyprefix", "retry_policy", "result_chord_ordered"])
"""The `result_backend_transport_options` that are honoured."""

_WITHOUT_EFFECT: Final = {
    "redis_host redis_port": "name the members in the URL of result_backend",
    "redis_db": "end the URL of result_backend with a prefix of keys, such as /shop",
    "redis_username redis_password redis_backend_credential_provider": (
        "put the login into the URL of result_backend, or into RAFTKV_USER and RAFTKV_PASSWORD"
    ),
    "redis_socket_timeout redis_socket_connect_timeout redis_retry_on_timeout": (
        "use timeout and retry_policy in result_backend_transport_options"
    ),
    "redis_max_connections redis_socket_keepalive redis_backend_health_check_interval": (
        "the client manages its connections itself"
    ),
}


def find_backend(url: str, conf: Any) -> Address:
    """The client and the prefix for an application's results. Raises ConfigError."""
    options = conf.result_backend_transport_options
    check_options("result_backend_transport_options", options, HONOURED)
    check_options("retry_policy of result_backend_transport_options", options.get("retry_policy"), RetryPolicy._fields)
    for names, advice in _WITHOUT_EFFECT.items():
        for name in names.split():
            if conf.value_set_for(name) and conf.get(name) is not None:
                _warn_once(f"{name} has no effect with raftkv: {advice}")
    options = {"client_name": conf.get("redis_client_name"), **options}
    address = find(url, options, conf.get("redis_backend_use_ssl"))
    in_query = parse_qsl(url.rpartition("@")[2].partition("?")[2])
    check_options(
        "the URL of result_backend", {name: value for name, value in in_query if not name.startswith("ssl_")}, ()
    )
    return address
