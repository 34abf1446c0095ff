"""The options of both clients, with their defaults, their checks, and the environment variables that can set them."""

from os import environ
from typing import Any, Final, Iterable, Mapping, NamedTuple, Sequence

from raftkv.client.sansio.endpoints import ClusterView, parse_endpoints
from raftkv.client.sansio.protocol import ClientProtocol
from raftkv.client.sansio.requests import as_seconds
from raftkv.client.sansio.retry import default_attempt_timeout_s
from raftkv.client.sansio.session import ClientSession
from raftkv.client.tls import Tls, TlsConnector, connector
from raftkv.common.input_text import clean_value
from raftkv.errors import ConfigError


class DefaultTimeout(float):
    """Marks the default of the argument `timeout`.

    The default is extended while a cluster is starting (retry.py). The same number, passed explicitly, is not.
    """

    __slots__ = ()


class LanTimeout(float):
    """Marks a short timeout that this library has chosen, not the program. A call adds the network's time to it."""

    __slots__ = ()


DEFAULT_TIMEOUT_S: Final = DefaultTimeout(5.0)
DEFAULT_LIFETIME_S: Final = 600.0
DEFAULT_IDLE_S: Final = 30.0
LIFETIME_JITTER: Final = 0.2
CONNECTIONS_MAX: Final = 8
CLIENT_NAME: Final = "raftkv-python"
ASYNC_CLIENT_NAME: Final = "raftkv-python-async"


class DefaultEndpoints(str):
    """Marks the default of the argument `endpoints`. The environment overrides it, but not an explicit equal string."""

    __slots__ = ()


DEFAULT_ENDPOINTS: Final = DefaultEndpoints("127.0.0.1:2379")


class Options(NamedTuple):
    """The validated options of a client. Times are in seconds. The docstring of Client describes the arguments."""

    cluster_name: str | None = None
    timeout_s: float = DEFAULT_TIMEOUT_S
    attempt_timeout_s: float = default_attempt_timeout_s(DEFAULT_TIMEOUT_S)
    session: bool = True
    lifetime_s: float = DEFAULT_LIFETIME_S
    idle_s: float = DEFAULT_IDLE_S
    client_name: str = ""
    login: tuple[str, str] | None = None
    """Name and password of a user."""
    tls: TlsConnector | None = None
    connections_max: int = CONNECTIONS_MAX
    """The maximum number of connections per member. Only the native blocking engine has a pool of them."""
    lease_process: bool | None = False
    """Whether a lease process keeps all leases, or none. None means that it keeps only those of job workers."""
    greeted_by: set[str] | None = None
    """The endpoints that have completed a handshake with this client. Each connection adds its endpoint."""

    @property
    def user(self) -> str | None:
        return None if self.login is None else self.login[0]

    @property
    def connect_timeout_s(self) -> float:
        """The least time to connect, or to be greeted: half of an attempt, which also has to cover a disk write."""
        return self.attempt_timeout_s / 2

    def awaits_start(self, timeout_s: float) -> bool:
        """Whether a call with this timeout is extended while the cluster is starting.

        That is the case only if the program has chosen a timeout neither for the client nor for the call.
        """
        return isinstance(self.timeout_s, DefaultTimeout) and abs(timeout_s - self.timeout_s) < 0.001

    def arguments(self, host: str) -> dict[str, Any]:
        """Arguments for loop.create_connection beside host and port."""
        return {} if self.tls is None else self.tls.arguments(host)

    def new_wire(self, session: ClientSession | None, view: ClusterView | None = None) -> ClientProtocol:
        """The protocol state of a new connection with this session. It tells `view` when the members change."""
        return ClientProtocol(
            cluster_name=self.cluster_name,
            session=session,
            client_name=self.client_name,
            login=self.login,
            greeted_by=self.greeted_by,
            cluster_id=0 if view is None else view.cluster_id,
            on_members=None if view is None else view.on_members_notice,
        )

    def draw_lifetime_s(self, drawn: float) -> float:
        """The lifetime of a connection, with jitter so that clients that started together do not reconnect together.

        `drawn` is a random number in [0, 1).
        """
        return self.lifetime_s * (1 + LIFETIME_JITTER * (drawn - 0.5))


class Target(NamedTuple):
    """Which cluster a client talks to, and how it authenticates. The fields are arguments of both clients."""

    endpoints: str | Sequence[str]
    cluster_name: str | None
    user: str | None
    password: str
    tls: Tls | None


def find_target(
    endpoints: str | Sequence[str], cluster_name: str | None, user: str | None, password: str, tls: Tls | None
) -> Target:
    """Combine the arguments of a client with the environment. Raises ConfigError.

    If the program has given endpoints, the arguments are used unchanged. Otherwise the environment variables of the
    command line (docs/reference/cli.md) fill in the arguments that are missing. The password for a given `user` can
    then come from RAFTKV_PASSWORD, as for `raftkv --user`. An empty variable counts as unset.
    """
    if not isinstance(endpoints, DefaultEndpoints):
        return Target(endpoints, cluster_name, user, password, tls)
    try:
        if user is None:
            user, found = login_of({}, environ)
            password = password or found or ""
        elif not password:
            password = variable(environ, "RAFTKV_PASSWORD", is_secret=True) or ""
        cluster_name = cluster_name or variable(environ, "RAFTKV_CLUSTER_NAME")
        return Target(_endpoints_of(environ) or endpoints, cluster_name, user, password, tls or tls_of({}, environ))
    except ValueError as error:
        raise ConfigError(str(error)) from None


def speaks_etcd(endpoints: Any) -> bool:
    """Whether the endpoints are those of an etcd cluster, by their scheme."""
    if isinstance(endpoints, DefaultEndpoints):
        endpoints = environ.get("RAFTKV_ENDPOINTS", "")
    texts = endpoints if isinstance(endpoints, Iterable) else ()  # anything else is refused later
    first = endpoints if isinstance(endpoints, str) else next(iter(texts), "")
    return isinstance(first, str) and first.lstrip().lower().startswith(("etcd://", "etcds://"))


# Environment variables. The command line reads them with the same functions.

SWITCH: Final = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)


def variable(environment: Mapping[str, str], name: str, *, is_secret: bool = False) -> str | None:
    """The value of an environment variable, or None if it is unset or empty. Raises ValueError with its name."""
    try:
        return clean_value(environment.get(name, ""), is_secret=is_secret) or None
    except ValueError as error:
        raise ValueError(f"{name} {error}") from None


def _switch_of(environment: Mapping[str, str], name: str) -> bool:
    """The value of a boolean environment variable, or False if it is unset. Raises ValueError."""
    text = variable(environment, name) or "false"
    if text.lower() not in SWITCH:
        raise ValueError(f"{name} is neither true nor false, but {text!r}")
    return SWITCH[text.lower()]


def login_of(options: Mapping[str, object], environment: Mapping[str, str]) -> tuple[str | None, str | None]:
    """The user name and the password from the command line's options or the environment. Raises ValueError.

    As in etcdctl, --user can have both, as NAME:PASSWORD.
    """
    where, text = "--user", options.get("--user")
    if text is None:
        where, text = "RAFTKV_USER", variable(environment, "RAFTKV_USER", is_secret=True)
    password = options.get("--password")
    if text is None:
        if password is not None:
            raise ValueError("--password needs --user")
        return None, None
    if password is None:
        password = variable(environment, "RAFTKV_PASSWORD", is_secret=True)
    name, colon, behind = str(text).partition(":")
    if not name:
        raise ValueError(f"{where} has no user name")
    return name, behind if colon else None if password is None else str(password)


def _endpoints_of(environment: Mapping[str, str]) -> str | None:
    """The value of RAFTKV_ENDPOINTS, if it is set. Raises ValueError, which names the variable and the invalid part."""
    text = variable(environment, "RAFTKV_ENDPOINTS")
    if text is not None and not speaks_etcd(text):
        try:
            parse_endpoints(text)
        except ConfigError as error:
            raise ValueError(f"RAFTKV_ENDPOINTS: {error.message}") from None
    return text


def tls_of(options: Mapping[str, object], environment: Mapping[str, str]) -> Tls | None:
    """The TLS settings from the command line's options, with environment variables for the options that are missing.

    Returns None if there are no settings. Raises ValueError.
    """

    def given(name: str) -> str | None:
        value = options.get(f"--{name}")
        return str(value) if value is not None else variable(environment, f"RAFTKV_{name.upper()}")

    ca_file, cert_file, key_file = given("cacert"), given("cert"), given("key")
    skips = _switch_of(environment, "RAFTKV_INSECURE_SKIP_TLS_VERIFY") or "--insecure-skip-tls-verify" in options
    if (cert_file is None) != (key_file is None):
        raise ValueError("--cert and --key must be used together, and so must RAFTKV_CERT and RAFTKV_KEY")
    return Tls(ca_file, cert_file, key_file, verify=not skips) if ca_file or cert_file or skips else None


def _wants_lease_process(argument: bool | None) -> bool | None:
    """Whether to use a lease process, or None if neither the argument nor the variable says. Raises ConfigError.

    RAFTKV_LEASE_PROCESS describes the program, not its cluster, so it also applies when endpoints are given.
    """
    if argument is not None and not isinstance(argument, bool):
        raise ConfigError(f"lease_process must be True, False or None, not {argument!r}")
    is_wanted = argument
    try:
        if argument is None and variable(environ, "RAFTKV_LEASE_PROCESS"):
            is_wanted = _switch_of(environ, "RAFTKV_LEASE_PROCESS")
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if is_wanted:
        from raftkv.client.process.detached import check_system

        check_system()
    return is_wanted


def make_options(
    target: Target,
    timeout: float,
    attempt_s: float | None,
    session: bool,
    lifetime_s: float,
    idle_s: float,
    name: str,
    lease_process: bool | None = False,
) -> Options:
    """Validate the arguments of a client and build its Options. Raises ConfigError, which names the invalid option."""
    timeout = as_seconds(timeout)
    attempt_s = None if attempt_s is None else as_seconds(attempt_s)
    lifetime_s = as_seconds(lifetime_s)
    idle_s = as_seconds(idle_s)
    for argument, value in (
        ("timeout", timeout),
        ("attempt_timeout", attempt_s),
        ("connection_lifetime", lifetime_s),
        ("idle_check_after", idle_s),
    ):
        try:
            is_valid = argument == "attempt_timeout" if value is None else value > 0
        except TypeError:  # a text, for example
            is_valid = False
        if not is_valid:
            raise ConfigError(f"{argument} must be a number of seconds above 0, not {value!r}")
    if target.user == "" or (target.user is None and target.password):
        raise ConfigError("user must not be empty, and password needs user")
    attempt_s = attempt_s or default_attempt_timeout_s(timeout)
    login = None if target.user is None else (target.user, target.password)
    tls = connector(target.tls, target.endpoints)
    options = Options(
        target.cluster_name, timeout, attempt_s, session, lifetime_s, idle_s, name, login, tls, greeted_by=set()
    )
    return options._replace(lease_process=_wants_lease_process(lease_process))


RELEASE_S_MIN: Final = LanTimeout(1.0)
"""The time for an attempt to release something whose lease is about to expire."""


def release_timeout(valid_s: float, default_s: float) -> float | None:
    """The timeout of a release, which need not outlast a lease with `valid_s` left. None stands for `default_s`."""
    timeout_s = max(valid_s, RELEASE_S_MIN)
    return timeout_s if timeout_s < default_s else None
