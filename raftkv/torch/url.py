"""The URL of a job's rendezvous, `raftkv://a:2379,b:2379/RUN?round=1&ttl=30`, with defaults from the environment.

torchrun passes run and round to its workers in the environment; a plain script gives them in the URL. This
module does not need torch.
"""

import os
import re
from typing import Any, Final, Mapping, NamedTuple, Sequence
from urllib.parse import parse_qsl, unquote, urlsplit

from raftkv.client.options import login_of, tls_of
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.endpoints import parse_endpoints, split_endpoints
from raftkv.client.tls import Tls
from raftkv.common.input_text import without_login
from raftkv.errors import ConfigError, RaftKVError, UserEmpty
from raftkv.torch.run_id import NO_RUN_ID, default_id
from raftkv.wire import causes

TTL_S = 30.0
_CUT = "; in a password, write / ? # as %2F %3F %23"
CALL_TIMEOUT_S = 30.0  # for calls that do not wait for other ranks: long enough to outlast an election
CALL_TIMEOUT_S_MAX: Final = 86_400.0
ROUND_VARIABLE: Final = "RAFTKV_ROUND"
"""The agents set this variable for their workers. torch's own restart count differs between nodes (pytorch#108158)."""
ADDRESS_VARIABLE: Final = "_RAFTKV_LOCAL_ADDR"
"""The agents set this variable to their `--local-addr`, if they have one. gloo_interface.py reads it."""
_TLS_FILES: Final = ("ca_file", "cert_file", "key_file")
CLIENT_OPTIONS: Final = ("client_timeout", "cluster_name", "tls", *_TLS_FILES)
"""The options that `client_arguments` knows."""
_ARGUMENTS: Final = {"RAFTKV_USER": "user", "RAFTKV_CACERT": "tls", "RAFTKV_CERT": "tls"}
_URL_OPTIONS: Final = ("round", "ttl", "rank", "world_size", *CLIENT_OPTIONS)


class RendezvousTarget(NamedTuple):
    """The cluster, and which run and round in it. `client`: further arguments of `raftkv.Client`."""

    endpoints: str
    run_id: str
    round: int
    ttl_s: float
    client: dict[str, Any]
    rank: int | None
    world_size: int | None
    series: str | None
    """Names the starts of the run that replace each other. None if the URL has a `ttl`, which then decides alone."""


def read_url(url: str, environment: Mapping[str, str]) -> RendezvousTarget:
    """Parse a URL. Raises ConfigError."""
    try:
        parts = urlsplit(url)
    except ValueError:
        raise ConfigError(f"{without_login(url)}: is not a URL") from None
    # An unescaped /, ? or # in the password ends the host part before the @.
    is_cut = "@" in url and "@" not in parts.netloc
    url = without_login(url)
    run_id = unquote(parts.path.strip("/")) or environment.get("TORCHELASTIC_RUN_ID", "")
    if run_id == NO_RUN_ID and not parts.path.strip("/"):
        run_id = default_id(environment, is_alone=environment.get("WORLD_SIZE") == "1")
        if not run_id:
            raise ConfigError(f"{url}: the run needs an id: end the URL with /RUN_ID, or give torchrun an --rdzv-id")
    # A run id may contain an @, too. But then addresses come before it, and not NAME:PASSWORD.
    has_login_as_host = is_cut and not re.fullmatch(r"(?:(?:\[[^\]]*\]|[^:,]*)(?::\d+)?(?:,|$))+", parts.netloc)
    if not parts.netloc or not run_id or "/" in run_id or has_login_as_host:
        raise ConfigError(f"{url}: the URL must have the form raftkv://HOST:PORT,HOST:PORT/RUN_ID" + is_cut * _CUT)
    query = _read_query(parts.query, url)

    def integer(name: str, variable: str) -> int | None:
        source, text = (name, query.pop(name)) if name in query else (variable, environment.get(variable))
        try:
            return None if text is None else int(text)
        except ValueError:
            raise ConfigError(f"{url}: round, rank and world_size must be numbers, but {source} is {text!r}") from None

    # The rounds of torchrun follow each other, whereas jobs that choose their rounds may run at the same time.
    is_round_of_torchrun = "round" not in query and ROUND_VARIABLE in environment
    round_ = integer("round", ROUND_VARIABLE) or 0
    if round_ < 0:
        raise ConfigError(f"{url}: round must be 0 or more, not {round_}")
    rank, world_size = integer("rank", "RANK"), integer("world_size", "WORLD_SIZE")
    series = None if "ttl" in query else "torchrun" if is_round_of_torchrun else str(round_)
    ttl_s = read_seconds("ttl", query.pop("ttl"), url) if "ttl" in query else TTL_S
    login, _, endpoints = parts.netloc.rpartition("@")
    user, _, password = login.partition(":")
    client = client_arguments(query, user, password, url, environment)
    return RendezvousTarget(endpoints, run_id, round_, ttl_s, client, rank, world_size, series)


def _read_query(text: str, url: str) -> dict[str, str]:
    """The options by name. Raises ConfigError for one that is unknown, or that is repeated with another value."""
    query: dict[str, str] = {}
    for name, value in parse_qsl(text, keep_blank_values=True):
        if name not in _URL_OPTIONS:
            raise ConfigError(f"{url}: unknown option {name}; the options are {', '.join(_URL_OPTIONS)}")
        if query.setdefault(name, value) != value:
            raise ConfigError(f"{url}: {name} is given twice, as {query[name]!r} and {value!r}")
    return query


def client_arguments(
    query: Mapping[str, str], user: str, password: str, url: str, environment: Mapping[str, str]
) -> dict[str, Any]:
    """The timeout, cluster name, login and TLS settings, as arguments of `raftkv.Client`.

    The variables in `environment` give the login and the TLS files that are left out, so that no command line and no
    URL needs a password.

    Raises ConfigError for an option that is not in CLIENT_OPTIONS or has a wrong value. Its message begins with `url`.
    """
    url = without_login(url)
    if unknown := [name for name in query if name not in CLIENT_OPTIONS]:
        raise ConfigError(f"{url}: unknown option {', '.join(unknown)}")
    if empty := [name for name, value in query.items() if not value]:
        raise ConfigError(f"{url}: {empty[0]} is empty: give it a value, or leave it out")
    found: dict[str, Any] = {"timeout": CALL_TIMEOUT_S}
    if "client_timeout" in query:
        found["timeout"] = read_seconds("client_timeout", query["client_timeout"], url)
        if found["timeout"] >= CALL_TIMEOUT_S_MAX:
            raise ConfigError(f"{url}: client_timeout must be below {CALL_TIMEOUT_S_MAX:g} seconds")
    if "cluster_name" in query:
        found["cluster_name"] = query["cluster_name"]
    if user:
        found["user"] = unquote(user)
    try:
        found = with_variables(found | ({"password": unquote(password)} if password else {}), environment)
    except ConfigError as error:
        raise ConfigError(f"{url}: {error.message}") from None
    if "user" not in found:
        found.pop("password", None)
    found_tls = found.pop("tls", None)
    files = [name for name in _TLS_FILES if name in query]
    if read_flag("tls", query["tls"], url) if "tls" in query else files or found_tls:
        given = Tls(query.get("ca_file"), query.get("cert_file"), query.get("key_file"))
        found["tls"] = given if files else found_tls or given
    elif files:
        raise ConfigError(f"{url}: tls={query['tls']} contradicts {', '.join(files)}: leave out one of them")
    return found


def with_variables(
    client: Mapping[str, Any], environment: Mapping[str, str], endpoints: str | Sequence[str] = ""
) -> dict[str, Any]:
    """Add the login and the TLS files of the variables to the arguments of a client. Raises ConfigError.

    An argument that is given wins, so `user=None` and `tls=None` turn the variables off. So does http:// for TLS.
    The variables do not apply to `endpoints` if RAFTKV_ENDPOINTS shows that they are meant for another cluster.
    """
    found = dict(client)
    if _are_disjoint(endpoints, environment.get("RAFTKV_ENDPOINTS", "")):
        unused = [name for name, argument in _ARGUMENTS.items() if environment.get(name) and argument not in found]
        if unused:
            warn(
                "%s: not used, because RAFTKV_ENDPOINTS names none of the given addresses. If it is the same "
                "cluster, spell an address as in RAFTKV_ENDPOINTS. For another cluster, pass user= and tls=, which "
                "may be None",
                ", ".join(unused),
            )
        return found
    is_plain = any(each.strip().lower().startswith("http://") for each in split_endpoints(endpoints))
    try:
        if found.get("user", True):
            user, password = login_of({"--user": found["user"]} if "user" in found else {}, environment)
            if user:
                found = {"user": user, "password": password or "", **found}
        if "tls" not in found and not is_plain and (tls := tls_of({}, environment)):
            found["tls"] = tls
    except ValueError as error:
        raise ConfigError(str(error)) from None
    return found


def _are_disjoint(ours: str | Sequence[str], theirs: str) -> bool:
    try:
        return set(parse_endpoints(ours)).isdisjoint(parse_endpoints(theirs))
    except ConfigError:  # one of them is empty, or names no raftkv cluster
        return False


def explained(error: RaftKVError) -> str:
    """Format a store's error for the user of a job. If the round has expired, add advice on the option `ttl`."""
    if isinstance(error, UserEmpty):  # its own advice is for the command line
        text = f"{error.code}: the cluster needs a login: give user and password"
        if os.environ.get("RAFTKV_USER"):
            return f"{text}. RAFTKV_USER is not used with user=None, or if RAFTKV_ENDPOINTS names only other addresses"
        return f"{text}, or set RAFTKV_USER and RAFTKV_PASSWORD"
    text = f"{error.code}: {error.message}"
    if causes.cause_of(error) == causes.ROUND_EXPIRED:
        text += (
            ". A round's keys are deleted when none of its participants reaches the cluster for `ttl` seconds. Start "
            "the job and its proxy again, and set `ttl` (torch-proxy: --ttl) to the longest outage to survive. "
            "A call that keeps the GIL counts as an outage, unless RAFTKV_LEASE_PROCESS=true is set"
        )
    return text


def read_flag(name: str, text: str, where: str) -> bool:
    """The value of the option `name`: 1, true or yes; 0, false or no. Raises ConfigError, which begins with `where`."""
    if text.lower() in ("1", "true", "yes"):
        return True
    if text.lower() in ("0", "false", "no"):
        return False
    raise ConfigError(f"{where}: {name} must be 1, true or yes, or 0, false or no, not {text!r}")


def read_seconds(name: str, text: str, where: str) -> float:
    """The value of the option `name`: a positive, finite number. Raises ConfigError, which begins with `where`."""
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds < float("inf"):
        raise ConfigError(f"{where}: {name} must be a number of seconds, not {text!r}; write one above 0, such as 30")
    return seconds
