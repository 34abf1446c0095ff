"""The options of torchrun's `--rdzv-conf`. This module does not need torch."""

import os
import socket
from typing import Any, Final, Mapping, NamedTuple

from raftkv.client.options import find_target
from raftkv.errors import ConfigError
from raftkv.rendezvous.torchrun.settings import Settings
from raftkv.torch.url import CLIENT_OPTIONS, client_arguments, read_flag, read_seconds

WHERE: Final = "--rdzv-conf"
CLOSE_S: Final = 300.0
_OWN: Final = ("ttl", "keep", "spares", "rank0", "stop_when_cut_off", "finish_timeout", "master", "user", "password")
_TORCH: Final = ("join_timeout", "last_call_timeout", "close_timeout", "keep_alive_interval", "keep_alive_max_attempt")
_ALWAYS_THERE: Final = ("timeout", "900")  # torch always adds this option, for its backend `static`
_FLAGS: Final = ("0", "1", "true", "false", "yes", "no")
_TLS_SCHEMES: Final = ("https", "etcds")


class Conf(NamedTuple):
    settings: Settings
    client: dict[str, Any]
    """The arguments of `raftkv.Client`."""
    shares_address: bool
    """Whether the agent of rank 0 runs one listener for the workers of all nodes."""
    close_s: float
    """How long an agent tries to report that it has failed."""
    rank0: str
    """The name of the host that should have rank 0; empty if none is named."""
    is_on_etcd: bool
    unused: list[str]
    """The options that have no effect."""


def read_conf(config: Mapping[str, object], endpoints: str, base: Settings) -> Conf:
    """Parse the options. `base` has the settings from the other arguments of torchrun. Raises ConfigError."""
    options = {name: str(value) for name, value in config.items()}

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
    if settings.keep_s < 2 * settings.lost_after_s and "keep" in options:
        raise ConfigError(f"{WHERE}: keep must be at least {2 * settings.lost_after_s:g} s, to outlast a lost node")
    user, password = options.get("user", ""), options.get("password", "")
    given: dict[str, str] = {name: options[name] for name in CLIENT_OPTIONS if name in options}
    client = client_arguments(given, user, password, WHERE, os.environ)
    target = find_target(endpoints, None, client.get("user"), password, client.get("tls"))
    scheme = str(target.endpoints).strip().lower().rpartition("://")[0].partition("://")[0]
    is_protected = target.tls or target.user or scheme in _TLS_SCHEMES
    master = options.get("master") or ("loopback" if is_protected else "rank0")
    if master not in ("rank0", "loopback"):
        raise ConfigError(f"{WHERE}: master must be rank0 or loopback, not {master!r}")
    unused = [name for name, value in options.items() if name not in known_options() and (name, value) != _ALWAYS_THERE]
    unused += ["password without user"] * bool(password and "user" not in client)
    return Conf(
        settings, client, master == "rank0", seconds("close_timeout", CLOSE_S), rank0, scheme.startswith("etcd"), unused
    )


def known_options() -> tuple[str, ...]:
    return (*_OWN, *CLIENT_OPTIONS, *_TORCH)
