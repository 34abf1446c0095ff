"""The options of torchrun's `--rdzv-conf`. This module does not need torch."""

import os
import re
import socket
from difflib import get_close_matches
from typing import Any, Final, Mapping, NamedTuple

from raftkv.client.options import Target, find_target
from raftkv.client.sansio.endpoints import parse_endpoints, split_address
from raftkv.common.printable import printable
from raftkv.errors import ConfigError
from raftkv.rendezvous.torchrun.settings import Settings
from raftkv.torch.proxy_sockets import is_loopback
from raftkv.torch.proxy_tls import KEY_VARIABLE, checked_key
from raftkv.torch.run_id import NO_RUN_ID, default_id
from raftkv.torch.url import CLIENT_OPTIONS, client_arguments, read_flag, read_seconds

WHERE: Final = "--rdzv-conf"
CLOSE_S: Final = 300.0
_OWN: Final = ("ttl", "keep", "spares", "rank0", "stop_when_cut_off", "finish_timeout", "master", "user", "password")
_TORCH: Final = ("join_timeout", "last_call_timeout", "close_timeout", "keep_alive_interval", "keep_alive_max_attempt")
_OF_OTHER_BACKENDS: Final = (
    *("is_host", "rank", "store_type", "use_libuv"),
    *("timeout", "read_timeout", "heartbeat_timeout", "cas_backoff_max_seconds"),
)
"""Templates of jobs pass these to any backend, and dropping them does no harm."""
_INSTEAD: Final = {
    "protocol": "tls=1",
    "cacert": "ca_file",
    "ca_cert": "ca_file",
    "cert": "cert_file",
    "ssl_cert": "cert_file",
    "key": "key_file",
    "ssl_cert_key": "key_file",
    "etcd_prefix": "a prefix of --rdzv-id",
}
"""Options of torch's backends for etcd. Dropping them would turn TLS off, or let separate jobs meet."""
_OTHER_TLS_VARIABLES: Final = tuple(f"TORCH_TCPSTORE_TLS_{name}" for name in ("CERT", "KEY", "CA", "PSK_FILE"))
_ALWAYS_THERE: Final = ("timeout", "900")  # torch always adds this option, for its backend `static`
_FLAGS: Final = ("0", "1", "true", "false", "yes", "no")
_TLS_SCHEMES: Final = ("https", "etcds")


class Conf(NamedTuple):
    settings: Settings
    client: dict[str, Any]
    """The arguments of `raftkv.Client`."""
    needs_key: bool
    """Whether a listener that other hosts can reach has to require a key."""
    own_key: str
    """The key that the user has set for all TCPStores, or empty."""
    close_s: float
    """How long an agent tries to report that it has failed."""
    rank0: str
    """The name of the host that should have rank 0; empty if none is named."""
    is_on_etcd: bool
    unused: list[str]
    """The options of other backends, which have no effect."""


def read_conf(config: Mapping[str, object], endpoints: str, base: Settings) -> Conf:
    """Parse the options. `base` has the settings from the other arguments of torchrun. Raises ConfigError."""
    options = {name: str(value) for name, value in config.items()}
    _check_names(options)

    def seconds(name: str, default: float) -> float:
        return read_seconds(name, options[name], WHERE) if name in options else default

    def flag(name: str) -> bool:
        return read_flag(name, options.get(name, "0"), WHERE)

    # `rank0` is either a flag for this node, or the name of a host.
    rank0 = "" if options.get("rank0", "0").lower() in _FLAGS else options["rank0"]
    host = socket.gethostname()
    settings = base._replace(
        lost_after_s=seconds("keep_alive_interval", 5) * seconds("keep_alive_max_attempt", 3),
        last_call_s=0 if options.get("last_call_timeout") == "0" else seconds("last_call_timeout", base.last_call_s),
        join_s=seconds("join_timeout", base.join_s),
        ttl_s=seconds("ttl", base.ttl_s),
        keep_s=seconds("keep", base.keep_s),
        finish_s=seconds("finish_timeout", 0) or base.finish_s,
        is_spare=flag("spares"),
        wants_rank_0=rank0 in (base.address, host, host.partition(".")[0]) if rank0 else flag("rank0"),
        stops_when_cut_off=flag("stop_when_cut_off"),
    )
    if settings.run_id == NO_RUN_ID:
        settings = _with_default_id(settings)
    if settings.keep_s < 2 * settings.lost_after_s and "keep" in options:
        raise ConfigError(f"{WHERE}: keep must be at least {2 * settings.lost_after_s:g} s, to outlast a lost node")
    user, password = options.get("user", ""), options.get("password", "")
    given: dict[str, str] = {name: options[name] for name in CLIENT_OPTIONS if name in options}
    client = client_arguments(given, user, password, WHERE, os.environ)
    if password and "user" not in client:
        raise ConfigError(f"{WHERE}: password needs a user: add user=NAME, or set RAFTKV_USER")
    target = find_target(endpoints, None, client.get("user"), password, client.get("tls"))
    master = options.get("master", "")
    # A single node always listens on loopback.
    if master not in ("", "rank0") and (master != "loopback" or settings.size_max > 1):
        raise ConfigError(
            f"{WHERE}: master must be rank0 or left out, not {master!r}. All ranks use the listener of rank 0, because "
            "they would read stale values from several. Leave it out, so that a key protects that listener"
        )
    return Conf(
        settings,
        client,
        needs_key=is_closed(target) and master != "rank0",
        own_key=_own_key(),
        close_s=seconds("close_timeout", CLOSE_S),
        rank0=rank0,
        is_on_etcd=_scheme_of(target).startswith("etcd"),
        unused=[
            name for name, value in options.items() if name in _OF_OTHER_BACKENDS and (name, value) != _ALWAYS_THERE
        ],
    )


def _check_names(options: Mapping[str, str]) -> None:
    for name, value in options.items():
        if name in known_options() or name in _OF_OTHER_BACKENDS or (name, value) == ("protocol", "http"):
            continue
        similar = [_INSTEAD[name]] if name in _INSTEAD else get_close_matches(name, known_options(), n=1)
        advice = f"write {similar[0]} instead" if similar else f"the options are {', '.join(known_options())}"
        raise ConfigError(f"{WHERE}: the backend raftkv has no option {printable(name)}: {advice}")


def _with_default_id(settings: Settings) -> Settings:
    run_id = default_id(os.environ, is_alone=settings.size_max == 1 and not settings.is_spare)
    if not run_id:
        raise ConfigError(
            "a training with several nodes needs an id that no other training has: give all its nodes the same "
            "--rdzv-id=NAME, or PET_RDZV_ID=NAME for a launcher without that option"
        )
    return settings._replace(run_id=run_id, has_default_id=True)


def _own_key() -> str:
    if others := [name for name in _OTHER_TLS_VARIABLES if os.environ.get(name)]:
        raise ConfigError(
            f"with {others[0]}, the ranks could not connect to raftkv's listener: unset it, and if other TCPStores "
            f"need TLS, set {KEY_VARIABLE} on all nodes"
        )
    if key := os.environ.get(KEY_VARIABLE, ""):
        checked_key(key)
    return key


def is_closed(target: Target) -> bool:
    """Whether strangers on other hosts cannot use this cluster. They must then not reach it through a proxy either."""
    if target.tls or target.user or _scheme_of(target) in _TLS_SCHEMES:
        return True
    try:
        addresses = parse_endpoints(re.sub(r"\w+://", "", _text_of(target)))
    except ConfigError:
        return True  # The client reports what is wrong.
    return any(is_loopback(split_address(address)[0]) for address in addresses)


def _text_of(target: Target) -> str:
    return target.endpoints if isinstance(target.endpoints, str) else ",".join(target.endpoints)


def _scheme_of(target: Target) -> str:
    return _text_of(target).strip().lower().rpartition("://")[0].partition("://")[0]


def known_options() -> tuple[str, ...]:
    return (*_OWN, *CLIENT_OPTIONS, *_TORCH)
