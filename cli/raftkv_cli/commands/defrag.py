"""`raftkv defrag [--all]`: members rewrite their database files without free pages, one member at a time."""

from typing import Any, Mapping, cast

from raftkv.api.blocking.pinned import ask_member
from raftkv.client.sansio.requests import DEFRAGMENT_TIMEOUT_S
from raftkv.client.sansio.status_collector import way_to
from raftkv.doctor import UNREACHABLE
from raftkv.errors import RaftKVError, Unreachable
from raftkv.wire.protocol import DEFRAGMENT
from raftkv.wire.status import StatusRow
from raftkv_cli.call import Call
from raftkv_cli.commands.status import size_text
from raftkv_cli.connection.connect import status_rows
from raftkv_cli.output import write_line
from raftkv_cli.spec import Failed, Option, Verb

HEADINGS = ("endpoint", "before", "after", "seconds", "error")


def run(call: Call) -> None:
    rows: list[dict[str, Any]] = []
    failed: list[RaftKVError] = []
    targets: list[tuple[str, StatusRow | None]] = [(endpoint, None) for endpoint in call.settings.endpoints]
    if call.flag("--all"):
        targets = [(member["endpoint"], member) for member in status_rows(call.client)]
    for endpoint, member in targets:
        row = {"endpoint": endpoint, "before_bytes": None, "after_bytes": None, "seconds": None, "error": ""}
        try:
            row.update(call.client.defragment(endpoint) if member is None else defragment_member(call, member))
        except RaftKVError as error:
            failed.append(error)
            row["error"] = f"{error.code}: {error.message}"
        rows.append(row)
        if call.output == "value" and not row["error"]:  # print now, because the next member can take an hour
            write_line(f"{endpoint} {row['before_bytes']} {row['after_bytes']} {row['seconds']}")
    call.show(rows, [], table=(HEADINGS, map(table_row, rows)))
    if failed and len(rows) == 1:
        raise failed[0]
    if failed:
        raise Failed("; ".join(f"{row['endpoint']}: {row['error']}" for row in rows if row["error"]))


def defragment_member(call: Call, member: StatusRow) -> Mapping[str, Any]:
    """Defragments the member of this status row, and no other that answers at its address. Raises RaftKVError."""
    endpoint = way_to(member)
    if member.get("role") == UNREACHABLE and member.get("id"):
        raise Unreachable(f"this machine cannot reach {member['name']}: {'; '.join(member['errors'])}")
    if member.get("id") and call.client._kv_engine.cluster_view.must_seek(member["id"], endpoint):
        answer = ask_member(call.client._kv_engine, endpoint, member["id"], [DEFRAGMENT], DEFRAGMENT_TIMEOUT_S)
        return cast(Mapping[str, Any], answer[1])
    return call.client.defragment(endpoint)


def table_row(row: dict[str, Any]) -> list[str]:
    seconds = "-" if row["seconds"] is None else f"{row['seconds']:.1f}"
    return [row["endpoint"], size_text(row["before_bytes"]), size_text(row["after_bytes"]), seconds, row["error"]]


VERB = Verb(
    description=(
        "Free pages are reused anyway, so this is only useful if the data has become much smaller. "
        "Each member at --endpoints copies its data\n"
        "to a new file, one member at a time. It keeps serving requests, and needs disk space for a second copy."
    ),
    run=run,
    options=(Option("--all", "all members of the cluster, not only those in --endpoints"),),
    examples=(
        ("raftkv defrag --endpoints n1:2379", "one member"),
        ("raftkv defrag --all -o json", "all members, as JSON"),
    ),
    default_output="table",
)
