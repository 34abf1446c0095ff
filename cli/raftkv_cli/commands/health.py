"""`raftkv health`: requests /readyz from every endpoint at the same time.

It uses HTTP instead of the native protocol, so that it sees what load balancers and container engines see.
"""

import re

from raftkv.client.tls import TlsConnector
from raftkv.errors import ClusterMismatch, RaftKVError
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.connection.connect import require_raftkv
from raftkv_cli.connection.probe import ProbeReply, probe_all
from raftkv_cli.connection.settings import Settings
from raftkv_cli.output import write_message
from raftkv_cli.spec import Verb

MISDIRECTED = 421  # HTTP status 421, Misdirected Request
FAILED_CHECK, WARNING = "[-]", "[!]"


def run(call: Call) -> int:
    endpoints, settings = call.settings.endpoints, call.settings
    require_raftkv(settings, "health", "`raftkv status` or `etcdctl endpoint health`")
    tls = None if settings.tls is None else TlsConnector(settings.tls)
    replies = list(zip(endpoints, probe_all(endpoints, "/readyz?verbose", settings.timeout_seconds, tls), strict=True))
    if settings.cluster_name is not None:
        replies = [(endpoint, with_name_checked(settings, endpoint, reply)) for endpoint, reply in replies]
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


def with_name_checked(settings: Settings, endpoint: str, reply: ProbeReply) -> ProbeReply:
    """Returns `reply`, or a failed reply if the member's cluster does not have the name given with --cluster-name.

    The HTTP health check does not name the cluster, but the handshake of the native protocol does.
    """
    from raftkv import Client

    if not reply.ok:
        return reply
    try:
        with Client(
            endpoint, cluster_name=settings.cluster_name, timeout=settings.timeout_seconds, tls=settings.tls
        ) as client:
            client.ping()
    except ClusterMismatch as error:
        return reply._replace(status=MISDIRECTED, text=error.message)
    except RaftKVError:
        pass  # the member may require a login, for example; the answer of /readyz stands
    return reply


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
    """Returns the lines of /readyz with this mark. `probe` has joined the lines, and they may contain brackets."""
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
        "4: none answered. A member that serves reads but refuses writes is healthy, with a warning on stderr."
    ),
    run=run,
    examples=(
        ("raftkv health", "the member at 127.0.0.1:2379"),
        ("raftkv health --endpoints a:2379,b:2379,c:2379 -o json", "three members, as JSON"),
    ),
)
