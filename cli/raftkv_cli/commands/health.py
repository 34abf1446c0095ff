"""`raftkv health`: requests /readyz from every endpoint at the same time.

It uses HTTP instead of the native protocol, so that it sees what load balancers and container engines see.
/readyz does not name the cluster, so the handshake of the native protocol shows whether the endpoints belong together.
"""

import re
from itertools import permutations
from typing import Sequence

from raftkv.client.sansio.call_errors import mismatch_error
from raftkv.client.sansio.endpoints import Handshake
from raftkv.client.tls import TlsConnector
from raftkv.errors import ClusterMismatch, InvalidRequest
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.connection.connect import require_raftkv
from raftkv_cli.connection.probe import ProbeReply, ask_all, greet, probe
from raftkv_cli.connection.settings import Settings
from raftkv_cli.output import write_message
from raftkv_cli.spec import Verb

MISDIRECTED = 421  # HTTP status 421, Misdirected Request
FAILED_CHECK, WARNING = "[-]", "[!]"


def run(call: Call) -> int:
    endpoints, settings = call.settings.endpoints, call.settings
    require_raftkv(settings, "health", "`raftkv status` or `etcdctl endpoint health`")
    tls = None if settings.tls is None else TlsConnector(settings.tls)
    probed = ask_all(endpoints, lambda endpoint: readiness(endpoint, settings.timeout_seconds, tls))
    ready = [endpoint for endpoint, reply in probed.items() if reply.ok]
    for endpoint, text in cluster_mismatches(ready, settings, tls).items():
        probed[endpoint] = probed[endpoint]._replace(status=MISDIRECTED, text=text)
    replies = [(endpoint, probed[endpoint]) for endpoint in endpoints]
    rows = [(endpoint, health_text(reply), f"{reply.seconds * 1000:.1f}", reason(reply)) for endpoint, reply in replies]
    call.show(
        [document(endpoint, reply) for endpoint, reply in replies],
        [f"{endpoint} {health} ({ms} ms)" + (f": {why}" if why else "") for endpoint, health, ms, why in rows],
        table=(("endpoint", "health", "took ms", "reason"), rows),
    )
    for endpoint, reply in replies:
        for warning in marked_lines(reply, WARNING):
            write_message("health", f"warning: {endpoint}: {warning}; `raftkv doctor` says what to do")
    if all(reply.ok for _, reply in replies):
        return exit_codes.OK
    return exit_codes.FAILED if any(reply.status for _, reply in replies) else exit_codes.NOT_DONE


def readiness(endpoint: str, timeout_seconds: float, tls: TlsConnector | None) -> ProbeReply:
    """Returns the endpoint's reply to /readyz, with its lines joined into one."""
    reply = probe(endpoint, "/readyz?verbose", timeout_seconds, tls)
    words = reply.text.split()
    if reply.ok and words[-1:] != ["ok"]:
        return reply._replace(status=MISDIRECTED, text="the response is not that of a raftkv member")
    return reply._replace(text=" ".join(words))


def cluster_mismatches(ready: Sequence[str], settings: Settings, tls: TlsConnector | None) -> dict[str, str]:
    """Returns the reason for each ready endpoint that fails because of its cluster's name or id."""
    if len(ready) < 2 and settings.cluster_name is None:
        return {}
    greetings = ask_all(ready, lambda endpoint: greet(endpoint, settings.cluster_name, settings.timeout_seconds, tls))
    reasons: dict[str, str] = {}
    members: dict[str, Handshake] = {}
    for endpoint, greeting in greetings.items():
        if isinstance(greeting, ClusterMismatch):
            reasons[endpoint] = mismatch_error(endpoint, greeting).message
        elif isinstance(greeting, InvalidRequest) and settings.cluster_name is None:
            pass  # A port of `listen_metrics` refuses the handshake. It is made for this check, so that is no fault.
        elif not isinstance(greeting, Handshake):
            # The endpoint may be a proxy that passes only HTTP, so the answer of /readyz stands.
            write_message("health", f"warning: {endpoint}: its cluster was not checked: {greeting.message}")
        elif greeting.cluster_id:
            members[endpoint] = greeting
    # Unrelated clusters may be checked together on purpose, and often have the same default name.
    rivals: dict[int, list[str]] = {}
    for (_, one), (endpoint, other) in permutations(members.items(), 2):
        if are_rivals(one, other, endpoint):
            rivals |= {one.cluster_id: [], other.cluster_id: []}
    for endpoint, member in members.items():
        if member.cluster_id in rivals:
            rivals[member.cluster_id].append(endpoint)
    # Nothing here shows which cluster has the current data, so the members of all of them fail.
    listed = "; ".join(f"{', '.join(group)} to {cluster:x}" for cluster, group in rivals.items())
    text = f"the endpoints belong to different clusters: {listed}. `raftkv doctor` says what to do"
    return reasons | {endpoint: text for group in rivals.values() for endpoint in group}


def are_rivals(one: Handshake, other: Handshake, other_endpoint: str) -> bool:
    """Whether two clusters of one name stem from the same data, or `one` takes the other member for its own."""
    if one.cluster_id == other.cluster_id or one.cluster_name != other.cluster_name:
        return False
    shares_origin = {one.cluster_id, *one.predecessor_ids} & {other.cluster_id, *other.predecessor_ids}
    return bool(shares_origin) or any(member.address == other_endpoint for member in one.members)


def health_text(reply: ProbeReply) -> str:
    if reply.ok:
        return "healthy"
    return "not ready" if reply.status else "unreachable"


def reason(reply: ProbeReply) -> str:
    """Returns the checks that failed; empty if all passed."""
    if reply.ok:
        return ""
    return "; ".join(marked_lines(reply, FAILED_CHECK)) or reply.text


def marked_lines(reply: ProbeReply, mark: str) -> list[str]:
    """Returns the lines of /readyz with this mark. They were joined into one, and may contain brackets."""
    lines = re.split(r" (?=\[[-+!]\])", reply.text.removesuffix(" ok") if reply.ok else reply.text)
    return [line.removeprefix(mark) for line in lines if line.startswith(mark)]


def document(endpoint: str, reply: ProbeReply) -> dict[str, object]:
    return {
        "endpoint": endpoint,
        "healthy": reply.ok,
        "health": health_text(reply),
        "took_ms": round(reply.seconds * 1000, 3),
        "reason": reason(reply) or None,
        "warnings": marked_lines(reply, WARNING),
    }


VERB = Verb(
    description=(
        "Asks every endpoint whether it has a leader and is caught up. Exit code 0: all are healthy; 1: some are not; "
        "4: none answered. A cluster and its restored or recovered copy of the same name are not healthy, "
        "which ports of listen_metrics cannot show. "
        "A member that serves reads but refuses writes is healthy, with a warning on stderr."
    ),
    run=run,
    examples=(
        ("raftkv health", "the member at 127.0.0.1:2379"),
        ("raftkv health --endpoints a:2379,b:2379,c:2379 -o json", "three members, as JSON"),
    ),
)
