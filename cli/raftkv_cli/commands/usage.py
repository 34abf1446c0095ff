"""`raftkv usage`: who has held how much of each resource, by tenant, owner or day, and who has left it unused."""

import time
from datetime import date
from typing import Any, Mapping, Sequence

from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.client.recipes.base.names import prefix_of
from raftkv.common.durations import plain_number
from raftkv.jobs.queries.measured_use import UNKNOWN, UnusedRow, unused
from raftkv.jobs.queries.usage_report import is_known_queue, queues_with_usage, report
from raftkv.jobs.storage.measured import RESOURCES
from raftkv.jobs.storage.usage import Grouping, day_of
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.output import readable, write_message
from raftkv_cli.spec import OneOf, Option, UsageError, Verb, age

HOUR_S = 3600
DEFAULT_SINCE = "7d"
NO_TENANT = "(none)"


def day(text: str) -> str:
    """Converts a date, or a duration before now, to its day in UTC."""
    try:
        if text.count("-") == 2:
            return date.fromisoformat(text).isoformat()
        return day_of(time.time() - age(text)).isoformat()
    except ValueError:
        raise ValueError("is not a duration such as 7d, or a date such as 2026-01-31") from None


def show(call: Call) -> int | None:
    since = date.fromisoformat(call.text("--since", day(DEFAULT_SINCE)))
    until = date.fromisoformat(call.text("--until")) if "--until" in call.options else None
    if until is not None and until < since:
        raise UsageError(f"--until {until} is before the first day, {since}: give an earlier --since")
    if call.flag("--unused"):
        check_unused_options(call)
    names = call.key("--queue").split(b",") if "--queue" in call.options else []
    if not all(name.strip() for name in names):
        raise UsageError("--queue has an empty name: write A,B")
    kv = blocking(call.client)
    named, resource = sorted({prefix_of(name.strip()) for name in names}), call.text("--resource")
    if unknown := [repr(readable(prefix[:-1])) for prefix in named if not run(is_known_queue(kv, prefix))]:
        write_message("usage", f"there is no job queue {' or '.join(unknown)}: without --queue, all queues are counted")
        return exit_codes.NOT_FOUND
    prefixes = named or run(queues_with_usage(kv))
    by: Grouping = "owner" if call.text("--by") == "owner" else "tenant"
    found = run(report(kv, prefixes, since, until, resource, by))
    shown = {**found, "until": until and until.isoformat(), "queues": [readable(prefix[:-1]) for prefix in prefixes]}
    if call.flag("--unused"):
        show_unused(call, shown, run(unused(kv, prefixes, found, until, by)), by)
    else:
        call.show(shown, table=by_day(found) if call.text("--by") == "day" else ranking(found, by))
    if not found["tenants"] and call.output != "json":
        days = f"from {since} to {until}" if until else f"since {since}"
        if resource and (others := run(report(kv, prefixes, since, until))["resources"]):
            counted = ", ".join(map(repr, others))
            write_message("usage", f"no resource {resource!r} was counted {days}, only {counted}")
        else:
            write_message("usage", f"nothing was counted {days}: only ended attempts of jobs with resources count")
    return None


def check_unused_options(call: Call) -> None:
    """Raises UsageError for the options that --unused cannot honour."""
    if call.text("--by") == "day":
        raise UsageError("--unused ranks tenants or owners, and not days: give --by owner, or --since and --until")
    if (resource := call.text("--resource")) and resource not in RESOURCES:
        raise UsageError(f"the use of {resource!r} is not measured: --unused knows {', '.join(RESOURCES)}")


def show_unused(call: Call, shown: Mapping[str, Any], found: Mapping[str, Sequence[UnusedRow]], by: Grouping) -> None:
    """Prints the ranking for the first resource that was asked for and can be measured."""
    resource = next(iter(found), call.text("--resource") or RESOURCES[0])
    tenants = found.get(resource, [])
    rows = []
    for rank, row in enumerate(tenants, 1):
        name, seconds, measured = row["tenant"] or NO_TENANT, row["seconds"], row["measured_seconds"]
        if (idle := row["unused_seconds"]) is None:
            rows.append(["-", name, UNKNOWN, UNKNOWN, in_hours(seconds), "none"])
        else:
            shares = percent(idle / measured), percent(measured / seconds)
            rows.append([str(rank), name, in_hours(idle), shares[0], in_hours(seconds), shares[1]])
    headings = ["rank", by, f"unused {resource} hours", "unused share", f"{resource} hours", "measured share"]
    document = {name: shown[name] for name in ("since", "until", "queues")} | {"resource": resource, "tenants": tenants}
    call.show(document, table=(headings, rows))
    if shown["tenants"] and call.output != "json" and not any(row["measured_seconds"] for row in tenants):
        write_message("usage", f"no use of {resource} was measured: see docs/reference/sharing.md#measured-use")


def percent(share: float) -> str:
    """Formats a share so that a small part does not show as nothing."""
    return "<1%" if 0 < share < 0.005 else f"{share:.0%}"


def ranking(found: Mapping[str, Any], by: Grouping) -> tuple[list[str], list[list[object]]]:
    """The table of tenants or owners. Its share column is for the first resource, by which they are ranked."""
    resources, tenants = found["resources"], found["tenants"]
    if not resources:
        return ["rank", by], []
    first = resources[0]
    total = sum(row["seconds"].get(first, 0) for row in tenants) or 1
    rows = [
        [rank, row["tenant"] or NO_TENANT, f"{row['seconds'].get(first, 0) / total:.0%}", *hours(row, resources)]
        for rank, row in enumerate(tenants, 1)
    ]
    return ["rank", by, f"{first} share", *headings(resources)], rows


def by_day(found: Mapping[str, Any]) -> tuple[list[str], list[list[object]]]:
    rows = [[row["day"], row["tenant"] or NO_TENANT, *hours(row, found["resources"])] for row in found["days"]]
    return ["day", "tenant", *headings(found["resources"])], rows


def headings(resources: Sequence[str]) -> list[str]:
    return [f"{resource} hours" for resource in resources]


def hours(row: Mapping[str, Any], resources: Sequence[str]) -> list[str]:
    return [in_hours(row["seconds"].get(resource, 0)) for resource in resources]


def in_hours(seconds: float) -> str:
    """Formats seconds as hours. Values below 1 keep two significant digits, so that none shows as 0."""
    value = seconds / HOUR_S
    return f"{value:.1f}" if value >= 1 else plain_number(float(f"{value:.2g}"))


VERB = Verb(
    description=(
        "Ranks the tenants by what their jobs have held: amount times hours times workers, for each resource. "
        "An attempt counts when it has finished. Days are whole days in UTC. JSON has the ranking and the days, in "
        "seconds. Exit code 3: a --queue does not exist.\n"
        "--unused ranks by the hours that jobs have asked for and not used. Only `job work` measures, so the table "
        "says which share of each row's hours was measured, and the unused share refers to that part.\n"
        "Without --queue, the names of all readable keys except those of jobs are scanned. So give --queue if there "
        "are millions of such keys, or if you log in with a certificate and may not read all keys.\n"
        "For the space and the writers of the store, see `raftkv doctor --usage`."
    ),
    run=show,
    options=(
        Option("--since", "the first day: a date, or a duration before now (default: 7d)", "WHEN", convert=day),
        Option("--until", "the last day, in the same form (default: no limit)", "WHEN", convert=day),
        Option("--queue", "these job queues (default: all that you may read)", "NAME,..."),
        Option("--resource", "show only this resource, and rank by it (default: all; by gpu, or else cpu)", "NAME"),
        Option("--unused", "rank by the hours of gpu, cpu or mem_gb that were measured as unused"),
        Option(
            "--by",
            "rows by tenant, by day, or by owner: the user, unless a job names a tenant (default: tenant)",
            "tenant|day|owner",
            convert=OneOf("tenant", "day", "owner"),
        ),
    ),
    examples=(
        ("raftkv usage --since 7d", "ranks the tenants of all queues"),
        ("raftkv usage --queue train --by day", "shows each day of one queue"),
        ("raftkv usage --unused --by owner", "shows whose GPUs were idle"),
        ("raftkv usage --since 2026-01-01 --until 2026-01-31 -o json", "prints a month for a script"),
    ),
    default_output="table",
)
