"""Decides which connection options reach the COMMAND of a verb such as `raftkv lock`, as environment variables.

The options fill in the variables that the caller lacks, but only if both describe one cluster: the endpoints of one
cluster with the certificates or the name of another would reach neither. The caller's variables are not changed, except
for the endpoints of that same cluster after its members have moved.
"""

import os
import socket
from functools import cache
from typing import Iterable

from raftkv.client.sansio.endpoints import split_address
from raftkv.errors import ConfigError
from raftkv_cli.call import Call
from raftkv_cli.connection.command_endpoints import CommandEndpoints
from raftkv_cli.connection.settings import checked_endpoints
from raftkv_cli.output import write_message

FILES = ("--cacert", "--cert", "--key")
INSECURE = "--insecure-skip-tls-verify"


def cluster_variables(call: Call) -> dict[str, str]:
    """Returns the variables to set for a COMMAND that starts now. It gets no login."""
    if (missing := _missing_variables(call)) is None:
        return {}
    return missing | CommandEndpoints(call.settings, call.client._kv_engine.cluster_view).moved_variables()


@cache  # a worker runs many commands, and warns once
def _missing_variables(call: Call) -> dict[str, str] | None:
    """Returns the variables that the options add. If they name another cluster, it warns and returns None."""
    given = given_options(call)
    # An empty variable counts as unset.
    inherited = {name: value for name in given if (value := os.environ.get(variable_of(name), "").strip())}
    differing = [name for name, value in inherited.items() if not is_same(call, name, value)]
    # Another certificate can be meant for the same cluster. That is known only if COMMAND has its endpoints anyway.
    has_endpoints = "--endpoints" in inherited or "--endpoints" not in given
    if other := next((name for name in differing if name not in FILES or not has_endpoints), ""):
        write_message(
            call.verb,
            f"{other} and {variable_of(other)} may name different clusters: COMMAND keeps the caller's variables, "
            f"and gets none of these options; unset {variable_of(other)} to pass them on",
        )
        return None
    kept = {*inherited, *(("--cert", "--key") if {"--cert", "--key"} & {*differing} else ())}
    return {variable_of(name): value for name, value in given.items() if name not in kept}


def given_options(call: Call) -> dict[str, str]:
    """The call's options that say where the cluster is, as values for their variables."""
    given = {name: call.text(name) for name in ("--endpoints", "--cluster-name") if name in call.options}
    # The paths are absolute, because COMMAND may change its directory.
    given |= {name: os.path.abspath(call.text(name)) for name in FILES if call.text(name)}
    if call.flag(INSECURE):
        given[INSECURE] = "true"
    return given


def variable_of(option: str) -> str:
    return "RAFTKV_" + option[2:].upper().replace("-", "_")


def is_same(call: Call, option: str, value: str) -> bool:
    """Whether the value of an option's variable agrees with the option. Skipping the verification names no cluster."""
    if option == "--endpoints":
        return names_a_member(call, value)
    if option in FILES:
        return os.path.realpath(value) == os.path.realpath(call.text(option))
    return option == INSECURE or value == call.text(option)


def names_a_member(call: Call, endpoints: str) -> bool:
    """Whether one of the endpoints is an address of the call's cluster. No connection is made to them."""
    try:
        theirs = addresses(checked_endpoints(endpoints, "RAFTKV_ENDPOINTS"))
        ours = addresses(call.settings.endpoints)
        if ours & theirs:
            return True
        members = call.client._kv_engine.cluster_view.members.values()
        advertised = addresses(each.address for each in members if each.address)
    except (ValueError, ConfigError):
        return False
    # Through a tunnel, the loopback addresses that members advertise are those of another machine.
    loopback = {(host, port) for host, port in advertised if host in ("localhost", "::1") or host.startswith("127.")}
    return overlap(ours | (advertised if overlap(ours, loopback) else advertised - loopback), theirs)


def overlap(ours: set[tuple[str, int]], theirs: set[tuple[str, int]]) -> bool:
    # Names are resolved last, and only where the port agrees, because that can take seconds.
    ports = {port for _, port in ours} & {port for _, port in theirs}
    return bool(ours & theirs or resolved(ours, ports) & resolved(theirs, ports))


def addresses(endpoints: Iterable[str]) -> set[tuple[str, int]]:
    return {split_address(each.rpartition("://")[2].lower()) for each in endpoints}


def resolved(named: set[tuple[str, int]], ports: set[int]) -> set[tuple[object, int]]:
    """Returns the IP address and port for each of the addresses that has one of the ports and can be resolved."""
    found: set[tuple[object, int]] = set()
    for host, port in named:
        if port in ports:
            try:
                found |= {(info[4][0], port) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)}
            except (OSError, UnicodeError):
                continue
    return found
