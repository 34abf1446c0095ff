"""The options of both clients, with their defaults and checks, and the variables that give them."""

from os import environ
from typing import Any, Final, Iterable, Mapping, NamedTuple, Sequence

from raftkv.client.sansio.endpoints import parse_endpoints
from raftkv.client.sansio.protocol import ClientProtocol
from raftkv.client.sansio.retry import default_attempt_timeout_s
from raftkv.client.sansio.session import ClientSession
from raftkv.client.tls import Tls, TlsConnector, connector
from raftkv.common.input_text import clean_value
from raftkv.errors import ConfigError


class DefaultTimeout(float):
    """The default of the argument `timeout`.

    Unlike the same number from a program, it gives way to the start of a cluster (retry.py).
    """

    __slots__ = ()


DEFAULT_TIMEOUT_S: Final = DefaultTimeout(5.0)
DEFAULT_LIFETIME_S: Final = 600.0
DEFAULT_IDLE_S: Final = 30.0
LIFETIME_JITTER: Final = 0.2
CONNECTIONS_MAX: Final = 8
CLIENT_NAME: Final = "raftkv-python"
ASYNC_CLIENT_NAME: Final = "raftkv-python-async"


class DefaultEndpoints(str):
    """The default of the argument `endpoints`. Unlike the same text from a program, it gives way to the environment."""

    __slots__ = ()


DEFAULT_ENDPOINTS: Final = DefaultEndpoints("127.0.0.1:2379")


class Options(NamedTuple):
    """Times are in seconds. docs/client.md describes each option."""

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
    """Per member. Only the native engine for threads has several."""
    lease_process: bool = False
    greeted_by: set[str] | None = None
    """The endpoints that have greeted this client. Its connections add to it."""

    @property
    def user(self) -> str | None:
        return None if self.login is None else self.login[0]

    @property
    def connect_timeout_s(self) -> float:
        """For the connection and its greeting: two round trips, whereas an attempt includes a disk write."""
        return self.attempt_timeout_s / 2

    def awaits_start(self, timeout_s: float) -> bool:
        """Whether a call with this timeout may take longer while the cluster is just starting: nobody has chosen the
        timeout.
        """
        return isinstance(self.timeout_s, DefaultTimeout) and abs(timeout_s - self.timeout_s) < 0.001

    def arguments(self, host: str) -> dict[str, Any]:
        """Arguments for loop.create_connection beside host and port."""
        return {} if self.tls is None else self.tls.arguments(host)

    def new_wire(self, session: ClientSession | None) -> ClientProtocol:
        """The protocol state of a new connection with this session."""
        return ClientProtocol(
            cluster_name=self.cluster_name,
            session=session,
            client_name=self.client_name,
            login=self.login,
            greeted_by=self.greeted_by,
        )

    def draw_lifetime_s(self, drawn: float) -> float:
        """Randomised, so that clients that started together do not reconnect together."""
        return self.lifetime_s * (1 + LIFETIME_JITTER * (drawn - 0.5))


class Target(NamedTuple):
    """Which cluster a client talks to, and how it shows who it is. The fields are arguments of both clients."""

    endpoints: str | Sequence[str]
    cluster_name: str | None
    user: str | None
    password: str
    tls: Tls | None


def find_target(
    endpoints: str | Sequence[str], cluster_name: str | None, user: str | None, password: str, tls: Tls | None
) -> Target:
    """The arguments as they are.

    Without endpoints, the variables of the command line (docs/cli.md) replace those that are not given.

    The password of a `user` can be in RAFTKV_PASSWORD, as for `raftkv --user`. An empty variable counts as unset.
    Raises ConfigError.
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


# The variables. The command line reads them by the same functions.

SWITCH: Final = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)


def variable(environment: Mapping[str, str], name: str, *, is_secret: bool = False) -> str | None:
    """The value of an environment variable, or None if it is unset or empty. Raises ValueError with its name."""
    try:
        return clean_value(environment.get(name, ""), is_secret=is_secret) or None
    except ValueError as error:
        raise ValueError(f"{name} {error}") from None


def _switch_of(environment: Mapping[str, str], name: str) -> bool:
    """False if the variable is not set. Raises ValueError."""
    text = variable(environment, name) or "false"
    if text.lower() not in SWITCH:
        raise ValueError(f"{name} is neither true nor false, but {text!r}")
    return SWITCH[text.lower()]


def login_of(options: Mapping[str, object], environment: Mapping[str, str]) -> tuple[str | None, str | None]:
    """Returns user name and password. As in etcdctl, --user can have both (NAME:PASSWORD). Raises ValueError."""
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
    """Raises ValueError that names the variable and the invalid part."""
    text = variable(environment, "RAFTKV_ENDPOINTS")
    if text is not None and not speaks_etcd(text):
        try:
            parse_endpoints(text)
        except ConfigError as error:
            raise ValueError(f"RAFTKV_ENDPOINTS: {error.message}") from None
    return text


def tls_of(options: Mapping[str, object], environment: Mapping[str, str]) -> Tls | None:
    """The TLS settings of the command line's options, and of the variables for the others. None if there are none.

    Raises ValueError.
    """

    def given(name: str) -> str | None:
        value = options.get(f"--{name}")
        return str(value) if value is not None else variable(environment, f"RAFTKV_{name.upper()}")

    ca_file, cert_file, key_file = given("cacert"), given("cert"), given("key")
    skips = _switch_of(environment, "RAFTKV_INSECURE_SKIP_TLS_VERIFY") or "--insecure-skip-tls-verify" in options
    if (cert_file is None) != (key_file is None):
        raise ValueError("--cert and --key must be used together, and so must RAFTKV_CERT and RAFTKV_KEY")
    return Tls(ca_file, cert_file, key_file, verify=not skips) if ca_file or cert_file or skips else None


def _wants_lease_process(argument: bool | None) -> bool:
    """Raises ConfigError. The variable describes the program and not its cluster, so it counts with any endpoints."""
    if argument is not None and not isinstance(argument, bool):
        raise ConfigError(f"lease_process must be True, False or None, not {argument!r}")
    try:
        is_wanted = _switch_of(environ, "RAFTKV_LEASE_PROCESS") if argument is None else argument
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
    """Raises ConfigError, which names the invalid option."""
    for argument, value in (
        ("timeout", timeout),
        ("attempt_timeout", attempt_s),
        ("connection_lifetime", lifetime_s),
        ("idle_check_after", idle_s),
    ):
        try:
            is_valid = value is None or value > 0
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
