"""`raftkv job cancel`, `unblock`, `retry`, `remove`, `prioritize`, `pause` and `resume`."""

from raftkv.client.recipes.jobs.model.job import Job
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.jobs.options import PRIORITY, filters, jobs_of, show_state
from raftkv_cli.output import (
    write_message,
)
from raftkv_cli.spec import (
    UsageError,
)

CHANGED = {
    "cancel": "waits or runs",
    **dict.fromkeys(("unblock", "release"), "is on hold, or waits for a time or other jobs"),
    "retry": "can be retried; a recurring job is retried only by its id",
    "remove": "has ended",
}
"""For each bulk action, which jobs it applies to. The text ends the message that no job has matched."""


def change(call: Call) -> int:
    """cancel, unblock, retry or remove: one job, or all that the options select. Exit code 3 if there is none."""
    action, chosen_by = call.arguments["ACTION"], {"--state", "--label", "--sweep", "--owner"} & call.options.keys()
    if bool(chosen_by) == ("ID" in call.arguments):
        raise UsageError(f"{action} needs either ID, or --state or --label or --owner for all such jobs")
    if chosen_by:
        changed = jobs_of(call).change_all(action, **filters(call))  # type: ignore[arg-type]
        call.show(changed, changed)
        if not changed:
            given = filters(call)
            pairs = [*(given.pop("labels") or {}).items(), *given.items()]
            chosen = ",".join(f"{name}={text}" for name, text in pairs if text is not None)
            queue = call.text("--queue", "jobs")
            write_message(
                "job", f"nothing to {action}: no job of queue {queue!r} matches {chosen} and {CHANGED[action]}"
            )
        return exit_codes.OK if changed else exit_codes.NOT_FOUND
    job: Job | None = getattr(jobs_of(call), action)(call.arguments["ID"])
    if job is None:
        call.show_ok()
    else:
        show_state(call, job)
    return exit_codes.OK


def prioritize(call: Call) -> None:
    priority = call.argument("PRIORITY", PRIORITY)
    show_state(call, jobs_of(call).prioritize(call.arguments["ID"], priority))


def pause(call: Call) -> None:
    """pause or resume: the whole queue."""
    getattr(jobs_of(call), call.arguments["ACTION"])()
    call.show_ok()
