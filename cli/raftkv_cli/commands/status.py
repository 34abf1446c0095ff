"""`raftkv status`: one row per member, including unreachable ones."""

from typing import Any, Mapping

from raftkv.doctor import UNREACHABLE, slow_members, slowness_text
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.connection.connect import status_rows
from raftkv_cli.output import is_terminal, write_message, write_table
from raftkv_cli.spec import Verb

FIELDS = (
    "name",
    "id",
    "endpoint",
    "role",
    "term",
    "leader",
    "commit_index",
    "applied_index",
    "revision",
    "db_size_bytes",
    "version",
    "priority",
    "errors",
)
"""Fields that `-o json` has for every member. Further fields can follow."""
HEADINGS = (
    "name",
    "endpoint",
    "role",
    "term",
    "leader",
    "commit",
    "applied",
    "revision",
    "db size",
    "version",
    "build",
    "errors",
)
OPTIONAL = ("build", "version", "commit", "leader", "term", "db size")
"""Columns that a narrow terminal does not show."""
ALWAYS_KNOWN = ("name", "id", "endpoint", "role", "errors")
"""Fields that are known for an unreachable member."""


def run(call: Call) -> int:
    rows = status_rows(call.client)
    members = [complete(row) for row in rows]
    if call.output == "table":
        # Only the table shows slowness among the errors. Programs take a member with `errors` for unhealthy.
        slow = slow_members(rows)
        for member in members:
            if member["id"] in slow:
                member["errors"] = [slowness_text(slow[member["id"]]), *member["errors"]]
        write_table(HEADINGS, [table_row(member) for member in members], OPTIONAL)
        if is_terminal() and any(member["errors"] for member in members):
            write_message("status", "`raftkv doctor` says what to do about these errors")
    else:
        call.show(members, [f"{each['name'] or '-'} {each['endpoint'] or '-'} {each['role']}" for each in members])
    answered = any(member["role"] != UNREACHABLE for member in members)
    return exit_codes.OK if answered else exit_codes.NOT_DONE


def complete(member: Mapping[str, Any]) -> dict[str, Any]:
    """Returns all FIELDS, followed by the other fields of the member.

    A field is null if the member cannot report it, because it is unreachable or has no store.
    """
    document = {field: member.get(field) for field in FIELDS}
    document["role"] = document["role"] or UNREACHABLE
    document["errors"] = document["errors"] or []
    if document["role"] == UNREACHABLE:
        document.update((field, None) for field in FIELDS if field not in ALWAYS_KNOWN)
    elif member.get("lacks") == "store" or member.get("revision") == 0:  # the revisions of a store begin with 1
        document.update(revision=None, db_size_bytes=None)
    document["id_text"] = None if document["id"] is None else str(document["id"])
    return {**document, **{name: value for name, value in member.items() if name not in document}}


def table_row(member: Mapping[str, Any]) -> list[str]:
    fields = ["name", "endpoint", "role", "term", "leader", "commit_index", "applied_index", "revision"]
    cells = [cell(member[field]) for field in fields]
    errors = "; ".join(str(error) for error in member["errors"])
    return [*cells, size_text(member["db_size_bytes"]), cell(member["version"]), str(member.get("build", "")), errors]


def cell(value: object) -> str:
    if isinstance(value, Mapping):
        value = value.get("name") or value.get("id")
    return "-" if value is None or value == "" else str(value)


def size_text(size_bytes: object) -> str:
    if not isinstance(size_bytes, int):
        return "-"
    size, unit = float(size_bytes), "B"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if size < 1024:
            break
        size, unit = size / 1024, larger
    return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"


VERB = Verb(
    description=(
        "Asks every member: those in --endpoints and the other members of their cluster. "
        "Exit code 0 if any member answered, 4 if none did."
    ),
    run=run,
    examples=(
        ("raftkv status", "a table"),
        ("raftkv status -o json", "a list, one object per member"),
    ),
    default_output="table",
)
