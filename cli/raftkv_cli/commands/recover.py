"""`raftkv recover`: turns the data directory of a stopped member into a new cluster of one member.

It is the last resort after the quorum is lost permanently.
"""

import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Callable, Sequence

from raftkv.api.threads_client import Client
from raftkv.client.options import tls_of
from raftkv.client.tls import Tls
from raftkv.doctor import UNREACHABLE, log_end, newest_log
from raftkv.errors import AuthFailed, Corruption, RaftKVError, UserEmpty
from raftkv.wire import causes
from raftkv.wire.status import LogEnd, StatusRow
from raftkv_cli.call import Call
from raftkv_cli.connection.connect import status_rows
from raftkv_cli.extras import explaining_missing_packages, require_linux
from raftkv_cli.output import write_message
from raftkv_cli.parsing.parse import GLOBAL_OPTIONS
from raftkv_cli.spec import Failed, Option, UsageError, Verb

if TYPE_CHECKING:
    from raftkv.server.storage.recovery import Recovery, Survivor

PROBE_TIMEOUT_SECONDS = 2.0
SILENCE_SECONDS = 10.0  # An overloaded cluster looks like a lost one, so silent members are asked again for this long.
TLS_OPTIONS = ("--cacert", "--cert", "--key", "--insecure-skip-tls-verify")


def run(call: Call) -> None:
    require_linux("recover")
    with explaining_missing_packages("raftkv recover"):
        from raftkv.common.limits import DEFAULT_LIMITS
        from raftkv.server.storage import recovery
    if not call.text("--data-dir"):
        raise UsageError("--data-dir is required: the data directory of a remaining member")
    path = Path(call.text("--data-dir")).absolute()
    keep_users, keep_log = not call.flag("--without-users"), not call.flag("--without-log")
    try:
        survivor = recovery.inspect_survivor(path, DEFAULT_LIMITS, keep_log=keep_log)
    except Corruption as error:
        if causes.cause_of(error) != causes.LOG_DAMAGED:  # --without-log would not help
            raise
        raise Failed(
            f"{error.details['found']}; if no other member has a whole log, add --without-log: the"
            " last writes that were not yet in the store are lost then"
        ) from None
    if not survivor.has_data:
        raise recovery.no_data_error(path, keep_log=keep_log)
    running = refuse_if_running(survivor, given_tls(call))
    if newer := newer_log(survivor, running):
        if not call.flag("--force"):
            raise Failed(
                f"{newer}. Nothing was changed; stop that member and recover it instead, or add --force to give up "
                "the writes that only it has"
            )
        write_message(call.verb, f"{newer}: the writes that only it has are lost")
    if not call.flag("--yes"):
        confirm(survivor, running, path, keep_users, keep_log)
    elif survivor.lacks_entries:
        write_message(call.verb, f"the log is damaged: acknowledged writes behind index {survivor.last_index} are lost")
    if survivor.store_loss:
        write_message(call.verb, f"{survivor.store_loss}: the store is built from the log, which has all entries")
    keep = {"keep_users": keep_users, "keep_log": keep_log, "keep_store": not survivor.store_loss}
    report(call, recovery.recover(path, DEFAULT_LIMITS, **keep))
    if call.flag("--yes") and (silent := not_compared(survivor, running)):
        write_message(
            call.verb,
            f"the logs of {silent} were not compared with this one, which ended at index {survivor.last_index} of term "
            f"{survivor.last_term}. Before you empty a disk of theirs, run `raftkv doctor --data-dir DIR` on it",
        )


def given_tls(call: Call) -> Tls | None:
    """Returns the TLS options, read as for commands that connect to a cluster. Raises UsageError."""
    try:
        return tls_of(call.options, os.environ)
    except ValueError as error:
        raise UsageError(str(error)) from None


def refuse_if_running(survivor: "Survivor", tls: Tls | None) -> list[StatusRow]:
    """Returns the status of the other members that answer. Raises Failed if the cluster still has a quorum.

    Such a cluster needs no recovery, and would keep running beside the new one. Also raises Failed if a member runs,
    but refuses to report its status.
    """
    addresses = [address for _, address in survivor.members if address]
    if not addresses:
        return []
    # The data directory does not record whether the members use TLS, so try with and without it. This check does not
    # need to verify certificates.
    ways = [None, Tls(verify=False)] if tls is None else [tls]
    deadline = time.monotonic() + SILENCE_SECONDS
    has_told = False

    def tell_of_wait(rows: Sequence[StatusRow]) -> None:
        nonlocal has_told
        if not has_told and (silent := ", ".join(silent_members(survivor, rows))):
            has_told = True
            write_message(
                "recover",
                f"waiting at least {SILENCE_SECONDS:g} s for {silent}, because the cluster may only be slow",
            )

    while True:
        rows = [row for way in ways for row in refuse_if_reachable(survivor, addresses, way, tell_of_wait)]
        if not silent_members(survivor, rows) or time.monotonic() >= deadline:
            return [row for row in rows if row["role"] != UNREACHABLE]


def silent_members(survivor: "Survivor", rows: Sequence[StatusRow]) -> list[str]:
    """The members that have neither answered nor refused the connection, each as "NAME at ADDRESS"."""
    # A row has no name unless some member has answered.
    names = {address: name for name, address in survivor.members}
    silent = [row for row in rows if {causes.TIMED_OUT, causes.NO_ANSWER} & set(causes.causes_of_row(row))]
    return sorted({f"{row['name'] or names.get(row['endpoint'], 'a member')} at {row['endpoint']}" for row in silent})


def refuse_if_reachable(
    survivor: "Survivor", addresses: Sequence[str], tls: Tls | None, on_status: Callable[[Sequence[StatusRow]], None]
) -> list[StatusRow]:
    cluster_name, own_id = survivor.membership.cluster_name, survivor.membership.cluster_id
    with Client(",".join(addresses), cluster_name=cluster_name, timeout=PROBE_TIMEOUT_SECONDS, tls=tls) as client:
        try:
            rows = status_rows(client)
        except RaftKVError:
            rows = []
        on_status(rows)
        is_running = has_quorum(client)
    for row in rows:
        if tls is not None and causes.OF_CERTIFICATES & set(causes.causes_of_row(row)):
            raise Failed(
                f"cannot check whether the cluster is running: TLS with {row['endpoint']} failed ({row['errors'][0]});"
                " set --cacert, --cert and --key. Nothing was changed"
            )
        if {UserEmpty.code, AuthFailed.code} & set(causes.causes_of_row(row)):
            raise Failed(
                f"the member at {row['endpoint']} is still running, and tells where its log ends only after a login. "
                "Nothing was changed; find the newest log with `raftkv doctor --user NAME`, stop all members, and "
                "recover that one"
            )
        if own_id and row.get("cluster_id", "0") not in ("0", f"{own_id:x}"):
            raise Failed(
                f"{row['name']} at {row['endpoint']} runs in another cluster with the same name, "
                f"at revision {row['revision']}. Nothing was changed; to go on with the data of this member, "
                "stop the members of that cluster, move their data directories aside, and run this command again"
            )
        if row["role"] == "leader":
            raise Failed(
                f"the cluster is still running: {row['name']} at {row['endpoint']} is its leader. "
                "Nothing was changed; replace lost members with `raftkv member remove ID` and `raftkv serve --join`"
            )
    if is_running:
        raise Failed("a majority of the cluster is still running; nothing was changed")
    return rows


def newer_log(survivor: "Survivor", running: Sequence[StatusRow]) -> str:
    """Returns a text that names the running member with the newest log; empty if the survivor's is as new."""
    own: LogEnd = {"last_index": survivor.last_index, "last_term": survivor.last_term}
    newest = newest_log([own, *running])
    best = next((row for row in running if row is newest), None)
    if best is None:
        return ""
    return (
        f"{best['name']} at {best['endpoint']} has a newer log than {survivor.membership.name}: "
        f"it ends at {log_end(best)}, and this one at {log_end(own)}"
    )


def not_compared(survivor: "Survivor", running: Sequence[StatusRow]) -> str:
    """The names of the other members that do not answer."""
    return ", ".join(sorted({name for name, _ in survivor.members} - {row["name"] for row in running}))


def has_quorum(client: "Client") -> bool:
    """Returns whether a quorum confirms a read.

    This detects a running cluster even if its leader is too slow to report its status. Raises Failed if the cluster
    asks for a login, which also shows that it is running.
    """
    try:
        client.get(b"\0")
    except UserEmpty:
        raise Failed(
            "the cluster is still running: it asks for a login. Nothing was changed; replace lost members with "
            "`raftkv member remove ID --user NAME` and `raftkv serve --join`"
        ) from None
    except RaftKVError:
        return False
    return True


def confirm(survivor: "Survivor", running: Sequence[StatusRow], path: Path, keep_users: bool, keep_log: bool) -> None:
    """Asks for the name of the member. Raises Failed if the answer is different."""
    member = survivor.membership
    users = "Users and roles are kept" if keep_users else "Users and roles are deleted, and authentication is off"
    log = (
        f"The log ends at index {survivor.last_index} of term {survivor.last_term}. "
        f"Its last {survivor.last_index - survivor.commit_index} entries may not have been committed; they are kept"
    )
    if survivor.lacks_entries:
        log += ". It was damaged: acknowledged writes behind that index are lost, unless another member has them"
    if not keep_log:
        log = (
            f"The log is left out: acknowledged writes after index {survivor.last_index}, where the store ends, "
            "are lost"
        )
    if silent := not_compared(survivor, running):
        log += (
            f".\n- The logs of {silent} were not compared, because they do not answer. If a disk of theirs "
            "is left, first run `raftkv doctor --data-dir DIR` on it: the higher term is newer, then the higher index"
        )
    sys.stderr.write(
        f"""This makes {path} the only member of a NEW cluster {member.cluster_name!r}.
- Use it only if the quorum, or every root password, is lost for good. \
The old cluster had {survivor.voters} voters; this one is {member.name}.
- Acknowledged writes that only the lost members stored are lost.
- {log}.
- Never start other remaining members with their old data: empty their directories and let them --join.
- {users}.
- Locks, sessions and watches of the old cluster end. The revision jumps ahead.
- The old directory is kept as a backup.
Type the member's name ({member.name}) to continue: """
    )
    sys.stderr.flush()
    answer = sys.stdin.readline().strip() if sys.stdin is not None else ""
    if answer != member.name:
        raise Failed("not confirmed; nothing was changed")


def report(call: Call, done: "Recovery") -> None:
    name, revision = done.membership.name, done.revision
    document = {
        "name": name,
        "id": done.membership.node_id,
        "id_text": str(done.membership.node_id),
        "revision": revision,
        "applied_index": done.applied_index,
        "backup": str(done.backup),
    }
    result = f"{name} is now a cluster of one member at revision {revision}: start it as before."
    call.show(document, [result, f"The old data is in {done.backup}"])


VERB = Verb(
    description=(
        "Turns the data directory of a stopped member into a new cluster of one member. Use it only if the quorum, "
        "or every root password, is lost for good. It refuses to run while the old cluster still has a quorum, "
        "or a running member has a newer log. A silent member delays this check by 10 to 20 seconds. "
        "You confirm it by typing the name of the member."
    ),
    run=run,
    options=(
        Option("--data-dir", "data directory of the remaining member; required", "DIR", is_required=True),
        Option("--without-users", "leave out users and roles, and disable authentication: when no root can log in"),
        Option(
            "--without-log",
            "if the log is missing or unreadable, use only the store, which lacks about the last second of writes",
        ),
        Option("--force", "continue although a running member has a newer log; the writes that only it has are lost"),
        Option("--yes", "do not ask for confirmation"),
        *(option for option in GLOBAL_OPTIONS if option.name in TLS_OPTIONS),
    ),
    examples=(
        ("raftkv recover --data-dir /var/lib/raftkv", "then start that member as before, and let new members --join"),
    ),
    uses_cluster=False,
    writes=True,
)
