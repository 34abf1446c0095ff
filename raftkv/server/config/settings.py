"""Every setting of `raftkv serve` in one table: name, parser, default, help text.

Flags, environment variables, the file, `--help` and docs/reference/configuration.md (a test compares it) follow from
this table. A parser (`read_*`) gets a typed value from the file, or text from a flag or variable. It raises ValueError
with the requirement only ("must be a positive integer"); server/config/config.py adds the source of the value. Nothing
heavy is imported here, because the command line loads this module for its help.
"""

import re
from dataclasses import asdict, dataclass
from typing import Any, Callable, Final, Mapping

from raftkv.common.input_text import without_login
from raftkv.common.limits import DEFAULT_LIMITS, DOCUMENTED, GIB, KIB, MIB, show_size
from raftkv.errors import ConfigError
from raftkv.server.transport.addresses import join_address, split_address
from raftkv.wire.commands import PRIORITY_MAX
from raftkv.wire.names import NAME_RULE, is_name

LOG_LEVELS: Final = ("debug", "info", "warning", "error")
LOG_FORMATS: Final = ("text", "json")
NUMBER_MAX: Final = 2**62

_SIZE: Final = re.compile(r"([0-9]+) ?(B|KiB|MiB|GiB)?")
_SIZE_UNITS: Final = {"B": 1, "KiB": KIB, "MiB": MIB, "GiB": GIB, None: 1}
_HOST: Final = r"([a-z0-9_][a-z0-9_.-]*|\[[0-9a-f:.]+\])"
_HOST_AND_PORT: Final = re.compile(rf"{_HOST}(?::[0-9]{{1,5}})?")
_ORIGIN: Final = re.compile(rf"([a-z][a-z0-9+.-]*)://{_HOST}(?::([0-9]{{1,5}}))?/?")
_DEFAULT_PORTS: Final = {"http": "80", "https": "443"}
_TRUE: Final = frozenset({"true", "yes", "on", "1"})
_FALSE: Final = frozenset({"false", "no", "off", "0"})

LIMITS_PREFIX: Final = "limits."


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting. `name` is its key in the TOML file.

    The command-line flag and the environment variable are derived from `name`. Settings under [limits] have no flag.
    """

    name: str
    read: Callable[[Any], Any]
    default: Any  # None if the setting is required, or is derived from others as `help` says.
    help: str
    value_name: str = ""  # The value's placeholder in --help. If empty, it is chosen by the parser `read`.

    @property
    def metavar(self) -> str:
        return self.value_name or _METAVARS.get(self.read, "")

    @property
    def is_limit(self) -> bool:
        return self.name.startswith(LIMITS_PREFIX)

    @property
    def is_switch(self) -> bool:
        return self.read is read_switch

    @property
    def is_secret(self) -> bool:
        """Whether the value contains a password, and so must not appear in messages."""
        return self.read is read_login

    def without_login(self, raw: Any) -> Any:
        """The value as error messages show it: a user and password in an address are removed."""
        if self.read not in (read_address, read_addresses, read_members):
            return raw
        if isinstance(raw, list):
            return [without_login(str(address)) for address in raw]
        return without_login(raw) if isinstance(raw, str) else raw

    @property
    def flag(self) -> str:
        """The setting's flag for messages, such as --heartbeat-ms. A limit has no flag, so its name is returned."""
        return self.name if self.is_limit else "--" + self.name.replace("_", "-")

    @property
    def variable(self) -> str:
        return "RAFTKV_" + self.name.replace(".", "_").upper()

    @property
    def shown_default(self) -> str:
        """The default as an operator would write it; empty if there is none."""
        if self.default in (None, {}, ()):
            return ""
        if type(self.default) is bool:
            return "true" if self.default else "false"
        if type(self.default) is tuple:
            return ",".join(self.default)
        return show_size(self.default) if "bytes" in self.name else str(self.default)


# Parsers: each one parses and checks the raw value of a setting.


def read_name(raw: Any) -> str:
    """A name that is safe in file names, logs and address lists."""
    if not is_name(raw):
        raise ValueError(NAME_RULE)
    return str(raw)


def read_path(raw: Any) -> str:
    if not isinstance(raw, str) or not raw or "\0" in raw:
        raise ValueError("must be a path")
    return raw


def read_address(raw: Any) -> str:
    """Parse HOST:PORT, and return it as normalized by `split_address`."""
    if not isinstance(raw, str):
        raise ValueError("must be HOST:PORT")
    try:
        host, port = split_address(raw.strip())
    except ConfigError as error:
        raise ValueError(error.details["rule"]) from None
    if port == 0:
        raise ValueError("must have a port from 1 to 65535")
    return join_address(host, port)


def read_addresses(raw: Any) -> tuple[str, ...]:
    """Parse addresses, given as the text HOST:PORT,HOST:PORT or as a list in the TOML file."""
    texts = raw.split(",") if isinstance(raw, str) else raw
    if not isinstance(texts, list | tuple) or not texts:
        raise ValueError("must be HOST:PORT")
    return tuple(dict.fromkeys(map(read_address, texts)))


def read_names(raw: Any) -> tuple[str, ...]:
    """Parse names, given as the text NAME,NAME or as a list in the TOML file."""
    texts = [text.strip() for text in raw.split(",")] if isinstance(raw, str) else raw
    if not isinstance(texts, list) or not texts or not all(map(is_name, texts)):
        raise ValueError("must be NAME,NAME,...")
    return tuple(dict.fromkeys(texts))


def read_origins(raw: Any) -> tuple[str, ...]:
    """Parse `*` or origins of web pages, and write them as browsers do: in lower case, and without a default port."""

    def read(text: str) -> str:
        found = _ORIGIN.fullmatch(text)
        if found is None:
            raise ValueError("must be * or origins without a path, like https://app.example,http://localhost:3000")
        scheme, host, port = found.groups()
        return f"{scheme}://{host}" if port in (None, _DEFAULT_PORTS.get(scheme)) else f"{scheme}://{host}:{port}"

    return tuple(text if text == "*" else read(text) for text in _lowered_items(raw))


def read_hosts(raw: Any) -> tuple[str, ...]:
    """Parse `*` or host names. A port after a name is dropped."""

    def read(text: str) -> str:
        found = _HOST_AND_PORT.fullmatch(f"[{text}]" if text.count(":") > 1 and "[" not in text else text)
        if found is None:
            raise ValueError("must be * or whole host names, like raftkv.example,kv.example")
        return found[1]

    return tuple(text if text == "*" else read(text) for text in _lowered_items(raw))


def _lowered_items(raw: Any) -> list[str]:
    """The items of the text A,B or of a list in the TOML file, in lower case. Empty items are left out."""
    texts = raw.split(",") if isinstance(raw, str) else raw
    if not isinstance(texts, list) or not all(isinstance(text, str) for text in texts):
        raise ValueError("must be a text with commas between its items, or a list of texts")
    return [text.strip().lower() for text in texts if text.strip()]


def read_members(raw: Any) -> Mapping[str, str]:
    """Parse member names and addresses, given as the text n1=HOST:PORT,n2=HOST:PORT or as a table in the TOML file."""
    if isinstance(raw, str):
        pairs = [tuple(part.strip().partition("=")[::2]) for part in raw.split(",") if part.strip()]
    elif isinstance(raw, dict):
        pairs = [(name, address) for name, address in raw.items()]
    else:
        pairs = []
    if not pairs:
        raise ValueError("must be NAME=HOST:PORT,NAME=HOST:PORT,...")
    members: dict[str, str] = {}
    for name, address in pairs:
        try:
            checked_name, checked_address = read_name(name), read_address(address)
        except ValueError as error:
            raise ValueError(
                f"must be NAME=HOST:PORT,... and its member {name}={without_login(str(address))} is not: it {error}"
            ) from None
        if checked_name in members or checked_address in members.values():
            raise ValueError(f"must name every member and address once, but {name}={address} is repeated")
        members[checked_name] = checked_address
    return members


def read_login(raw: Any) -> str:
    if not isinstance(raw, str) or not raw.partition(":")[0] or ":" not in raw:
        raise ValueError("must be NAME:PASSWORD")
    return raw


def read_switch(raw: Any) -> bool:
    text = str(raw).strip().lower() if isinstance(raw, str | bool) else ""
    if text in _TRUE or text in _FALSE:
        return text in _TRUE
    raise ValueError("must be true or false")


def read_on_off(raw: Any) -> bool:
    """Parse a boolean setting whose flag takes a value, as in `--self-repair off`."""
    return read_switch(raw)


def read_count(raw: Any) -> int:
    """Parse a positive integer, given as a number or as text."""
    number = int(raw) if isinstance(raw, str) and raw.isascii() and raw.strip().isdigit() else raw
    if type(number) is not int or not 0 < number <= NUMBER_MAX:
        raise ValueError("must be a positive integer")
    return number


def read_size(raw: Any) -> int:
    """A positive number of bytes: 65536, "65536", "64KiB", "64 MiB", "1GiB"."""
    if isinstance(raw, str):
        match = _SIZE.fullmatch(raw.strip())
        raw = int(match[1]) * _SIZE_UNITS[match[2]] if match and len(match[1]) < 20 else None
    if type(raw) is not int or not 0 < raw <= NUMBER_MAX:
        raise ValueError("must be a positive number of bytes, like 1048576, 64KiB, 1MiB or 8GiB")
    return raw


def read_rate(raw: Any) -> int:
    """Parse a rate in bytes per second, written like a size (`read_size`). 0 means no limit."""
    if raw == 0 or (isinstance(raw, str) and raw.strip() == "0"):
        return 0
    try:
        return read_size(raw)
    except ValueError:
        raise ValueError("must be a number of bytes, like 1048576, 64KiB or 64MiB, or 0 for no limit") from None


def read_priority(raw: Any) -> int:
    number = 0 if raw == 0 or (isinstance(raw, str) and raw.strip() == "0") else read_count(raw)
    if number > PRIORITY_MAX:
        raise ValueError(f"must be from 0 to {PRIORITY_MAX}")
    return number


def read_heartbeat(raw: Any) -> int:
    number = read_count(raw)
    if not 25 <= number <= 60_000:
        raise ValueError("must be from 25 to 60000")
    return number


class OneOf:
    """A parser for a setting whose value must be one of `words`."""

    def __init__(self, words: tuple[str, ...]) -> None:
        self.words = words

    def __call__(self, raw: Any) -> str:
        if not isinstance(raw, str) or raw.strip().lower() not in self.words:
            raise ValueError(f"must be one of {', '.join(self.words)}")
        return raw.strip().lower()


# The table of all settings.

_METAVARS: Final[Mapping[Callable[[Any], Any], str]] = {
    read_name: "NAME",
    read_names: "NAME,...",
    read_origins: "ORIGIN,...",
    read_hosts: "HOST,...",
    read_path: "FILE",
    read_address: "HOST:PORT",
    read_addresses: "HOST:PORT,...",
    read_members: "N1=HOST:PORT,...",
    read_login: "NAME:PASSWORD",
    read_on_off: "on|off",
    # `read_count` parses durations in milliseconds, and limits. Limits have no flags, so MS fits all its flags.
    read_count: "MS",
    read_heartbeat: "MS",
    read_rate: "SIZE",
    read_priority: "NUMBER",
}

_OWN: Final = (
    Setting("name", read_name, None, "name of this member, unique in the cluster; required"),
    Setting("data_dir", read_path, None, "directory for log and store, one per member; required", "DIR"),
    Setting(
        "cluster_name", read_name, "default", "name of the cluster; members and clients of other clusters are refused"
    ),
    Setting("listen", read_addresses, ("127.0.0.1:2379",), "addresses to listen on for clients, all protocols"),
    Setting("listen_peer", read_addresses, ("127.0.0.1:2380",), "addresses to listen on for the other members"),
    Setting(
        "advertise",
        read_address,
        None,
        "address that clients use to reach this member; default: the first address in --listen, preferring one that "
        "is not loopback; required when that address is a wildcard",
    ),
    Setting(
        "advertise_peer",
        read_address,
        None,
        "address that other members use to reach this one; default: its address in --initial-cluster, else the first "
        "address in --listen-peer, preferring one that is not loopback",
    ),
    Setting(
        "listen_metrics",
        read_addresses,
        (),
        "further addresses with only health checks and metrics, over plain HTTP and without a login",
    ),
    Setting(
        "cors",
        read_origins,
        (),
        "origins of web pages that may use the JSON gateway, like https://app.example, or * for all; "
        "requests of other pages are refused",
    ),
    Setting(
        "host_whitelist",
        read_hosts,
        (),
        "further host names under which browsers may reach this member without users and TLS, or * for all; "
        "IP addresses, localhost and the member's own names are always allowed",
    ),
    Setting(
        "initial_cluster",
        read_members,
        {},
        "members of a new cluster with their peer addresses; used only with an empty data directory, "
        "and not if the cluster is found through --join",
    ),
    Setting(
        "join",
        read_addresses,
        (),
        "client addresses of members of the cluster to join; with --initial-cluster, the member joins if the cluster "
        "exists already, and a new cluster is bootstrapped only when all its members have answered "
        "that they are empty",
    ),
    Setting(
        "found_without",
        read_names,
        (),
        "members of initial_cluster whose answer is not awaited before a new cluster is bootstrapped; "
        "only for a first start at which they cannot run",
    ),
    Setting(
        "join_user",
        read_login,
        None,
        "user with the role root, to join a cluster with authentication; a flag is visible in the process list, "
        "so prefer the file or the environment",
    ),
    Setting("cert_file", read_path, None, "certificate of the client port (PEM); when set, the port accepts only TLS"),
    Setting("key_file", read_path, None, "private key of the client port (PEM)"),
    Setting(
        "trusted_ca_file",
        read_path,
        None,
        "CA file used to verify client certificates, and the member asked to join (PEM)",
    ),
    Setting(
        "client_cert_auth",
        read_switch,
        False,
        "require client certificates signed by trusted_ca_file; their common name is the user",
    ),
    Setting(
        "peer_cert_file",
        read_path,
        None,
        "certificate of the peer port (PEM); when set, members use TLS among themselves",
    ),
    Setting("peer_key_file", read_path, None, "private key of the peer port (PEM)"),
    Setting("peer_trusted_ca_file", read_path, None, "CA file used to verify other members (PEM)"),
    Setting(
        "peer_client_cert_auth",
        read_switch,
        False,
        "require that other members show their own certificate, signed by peer_trusted_ca_file",
    ),
    Setting(
        "peer_cert_allowed_cn",
        read_path,
        None,
        "accept member certificates with this common name (or names, separated by commas), whatever host they are for",
        "NAME",
    ),
    Setting(
        "log_level",
        OneOf(LOG_LEVELS),
        "info",
        "debug, info, warning or error; SIGUSR2 switches to the next. Audit lines are written at every level",
        "LEVEL",
    ),
    Setting("log_format", OneOf(LOG_FORMATS), "text", "text or json, one record per line", "FORMAT"),
    Setting("heartbeat_ms", read_heartbeat, 100, "interval of the leader's heartbeats"),
    Setting(
        "election_timeout_ms",
        read_count,
        1000,
        "a member starts an election after one to two times this long without a leader; at least 3 heartbeats",
    ),
    Setting("fast_failover", read_switch, True, "start an election at once when the connection from the leader breaks"),
    Setting(
        "lease_reads",
        read_switch,
        False,
        "the leader answers reads from its lease, without a round trip; "
        "needs `fast_failover = false` and clocks that run at the same speed",
    ),
    Setting(
        "fsync_stall_ms_max", read_count, 2000, "a leader transfers leadership when an fsync takes longer than this"
    ),
    Setting(
        "snapshot_bytes_per_second_max",
        read_rate,
        64 * MIB,
        "maximum bytes of snapshots that a leader sends per second, to all members together; 0: no limit",
    ),
    Setting(
        "grpc_keepalive_interval_ms",
        read_count,
        7_200_000,
        "a gRPC client that was silent for this long gets a keepalive ping",
    ),
    Setting(
        "grpc_keepalive_timeout_ms",
        read_count,
        20_000,
        "a gRPC connection is closed when a keepalive ping is not answered for this long",
    ),
    Setting(
        "grpc_keepalive_ms_min",
        read_count,
        5_000,
        "minimum interval between keepalive pings of a gRPC client; faster clients are disconnected",
    ),
    Setting(
        "allow_insecure_peers",
        read_switch,
        False,
        "allow authentication although members do not authenticate each other; "
        "only for peer ports that only members can reach",
    ),
    Setting(
        "self_repair",
        read_on_off,
        True,
        "a member with damaged data gets it from the others; off: it stops, so that you can look first",
    ),
    Setting(
        "priority",
        read_priority,
        0,
        "0 to 1000; a leader transfers leadership to a caught-up voter with a higher priority",
    ),
)


_LIMITS: Final = tuple(
    Setting(LIMITS_PREFIX + name, read_size if "bytes" in name else read_count, default, DOCUMENTED.get(name, ""))
    for name, default in asdict(DEFAULT_LIMITS).items()
)

SETTINGS: Final = (*_OWN, *_LIMITS)
BY_NAME: Final[Mapping[str, Setting]] = {setting.name: setting for setting in SETTINGS}
assert len(BY_NAME) == len(SETTINGS), "a setting is listed twice"
