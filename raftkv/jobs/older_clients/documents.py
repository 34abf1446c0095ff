"""How a job with options is stored so that clients of earlier releases preserve it, and run it only if they can.

Clients of version 0.1 refuse a document with unknown fields, but preserve its labels. So the fields in LATER_FIELDS are
stored as JSON inside reserved labels, if a job uses them. Clients up to version 0.4.0 drop the unknown fields in a
label that they know, so each of those releases has a label of its own. New fields belong in `document.FIELDS_LABEL`.

The argument `job` is the `vars` of a job.
"""

import json
from typing import Any, Final, Mapping, Sequence

from raftkv.client.recipes.base.reports import as_text
from raftkv.jobs.model.resources import DEMAND, demand

LATER_FIELDS: Final[Mapping[str, Sequence[str]]] = {
    "raftkv": ("pause", "keep", "needs", "waits_for", "starts", "every", "runs", "link"),
    "raftkv+": (
        *("returns", "unmet", "follows", "retry_timed_out", "progress_limit", "keep_failed", "priority_before"),
        *("resources", "failed_on"),
    ),
    "raftkv++": (
        *("cron", "zone", "missed", "next_run", "scheduled", "skipped", "gap"),
        *("max_failures", "tenant", "priority_class", "directory", "env", "logs"),
    ),
}
COUNTS_FAILURES: Final = "raftkv_0.3.2_or_later"
"""A resource that is added to the document of a job with `max_failures`.

Older workers would not count the job's failure. They lack this resource, so they do not claim the job.
"""
_NEVER_S: Final = 1e12
"""The `every` that is stored for a job with `cron`, so that clients of version 0.3 do not run the job itself.

They refuse to unblock a job with `every`, and cannot retry this one because no lease lasts so long.
"""
_TIMES: Final = ("pause", "keep", "keep_failed", "starts", "every", "progress_limit")
_as_label: Final = json.JSONEncoder(sort_keys=True).encode


def stored_workers(job: Mapping[str, Any]) -> int:
    """The number of workers with the job's demand, so that workers of version 0.1 do not run it (resources.py)."""
    is_new = job.get("retry_timed_out") or job.get("progress_limit", 0) > 0
    workers: int = job["workers"]
    return workers + DEMAND * demand(_stored_resources(job), needs_new_worker=bool(is_new))


def _stored_resources(job: Mapping[str, Any]) -> dict[str, Any]:
    return {**job.get("resources", {}), **({COUNTS_FAILURES: 1} if job.get("max_failures") else {})}


def reserved_labels(job: Mapping[str, Any]) -> dict[str, str]:
    """The labels with those of the job's LATER_FIELDS that do not have their default."""
    stored = {**job, "resources": _stored_resources(job), "every": job.get("every") or (job.get("cron") and _NEVER_S)}
    # Each default is zero, empty or None. Only in `priority_before` does zero differ from the default.
    used = {name for name, value in stored.items() if value or (name == "priority_before" and value is not None)}
    return {
        label: _as_label({name: stored[name] for name in used.intersection(names)})
        for label, names in LATER_FIELDS.items()
        if not used.isdisjoint(names)
    }


def restore_fields(document: dict[str, Any]) -> None:
    """Undo `reserved_labels` and `stored_workers` in a parsed document, and convert its texts and labels to text."""
    labels = document["labels"]
    for label, names in LATER_FIELDS.items():
        if label in labels:
            found = json.loads(labels.pop(label))
            document |= {name: found[name] for name in names if name in found}
            if "cron" in found:
                document["every"] = 0.0
    # `%` and `*` also work on a text or a list, and a few bytes could then ask a member for gigabytes.
    if not {str, list}.isdisjoint(map(type, map(document.get, ("workers", *_TIMES)))):
        raise TypeError("the workers and the times of a job are numbers")
    if "max_failures" in document:
        document["resources"].pop(COUNTS_FAILURES, None)
    # Earlier versions stored what a program had passed, such as a number.
    document |= {name: as_text(document[name]) for name in ("progress", "result", "error")}
    document.update(labels={name: as_text(text) for name, text in labels.items()}, workers=document["workers"] % DEMAND)
    # A client of version 0.1 can have queued the job without clearing these fields, which it does not know.
    if document["state"] != "submitted":
        document.update(starts=0.0, waits_for=[])
