"""`raftkv job list` and `show`."""

from dataclasses import asdict

from raftkv.client.recipes.jobs.model.job import Job
from raftkv.client.recipes.jobs.upkeep.cron import next_run_text
from raftkv_cli.call import Call
from raftkv_cli.jobs import sweep
from raftkv_cli.jobs.machines import silent_workers
from raftkv_cli.jobs.options import filters, jobs_of, labels, run_again
from raftkv_cli.output import (
    at_once,
    clock,
    shortened,
    terminal_width,
    write_json,
    write_line,
    write_table,
)


def list_(call: Call) -> None:
    if call.flag("--summary"):
        call.at_most_one("--summary", "--state")
        call.at_most_one("--summary", "--limit")
        summary = jobs_of(call).summary(labels=labels(call), owner=call.options.get("--owner"))
        line = sweep.with_bar(summary) if terminal_width() else sweep.summary_line(summary)
        call.show(sweep.summary_document(summary), line)
        return
    found = jobs_of(call).list(**filters(call), limit=call.number("--limit"))
    headings = ("id", "state", "attempt", "worker", "progress", "payload")
    documents = (asdict(job) | {"owner": job.owner} for job in found)
    if any(job.owner for job in found):  # the last column, so that scripts find the others where they were
        call.show(documents, table=((*headings, "owner"), ((*table_row(job), job.owner) for job in found)))
    else:
        call.show(documents, table=(headings, map(table_row, found)))


def table_row(job: Job) -> tuple[str, ...]:
    state, attempt = job.state + (" (dead)" if job.dead else ""), f"{job.attempt}/{job.attempts_max}"
    return job.id, state, attempt, ",".join(job.owners), situation(job), shortened(job.payload)


def situation(job: Job) -> str:
    """A short text for tables: the progress that a job has reported, or what a submitted job waits for."""
    if job.state != "submitted":
        return " ".join(filter(None, (job.progress, job.link)))
    if job.waits_for:
        return f"{'needs' if {*job.waits_for} <= {*job.needs} else 'waits for'} {shortened(', '.join(job.waits_for))}"
    if job.cron:
        return f"repeats {next_run_text(job) or job.cron}"
    if not job.starts:
        return "on hold"
    return f"{'repeats' if job.every else 'starts'} {clock(job.starts)}"


@at_once()
def show(call: Call) -> None:
    jobs = jobs_of(call)
    job, why = jobs.show(call.arguments["ID"]), jobs.explain(call.arguments["ID"])
    silent = silent_workers(call, job)
    if call.output == "json":
        write_json(asdict(job) | {"why": why, "owner": job.owner, "silent_workers": silent})
        return
    write_line(f"{job.id} {job.state}, attempt {job.attempt} of {job.attempts_max}")
    if why and job.state == "failed" and job.unmet:
        why = f"{why} Once that job exists again, {run_again(call, job.id)}. Or remove this job and submit it again."
    elif why and job.has_ended and job.state != "succeeded" and not job.is_recurring:
        why = f"{why} {run_again(call, job.id)}."
    waits = situation(job) if job.state == "submitted" else ""
    rows = {"waits": waits, "why": why, "progress": job.progress, "link": job.link}
    if silent:
        rows["not answering"] = (
            f"{', '.join(silent)}; unless it is stopping or comes back, the attempt fails after --ttl"
        )
    rows |= {"owner": job.owner, "class": job.priority_class}
    rows |= {"directory": job.directory, "result": job.result, "error": job.error}
    for name, text in rows.items():
        if text:
            write_line(f"{name}: {text}")
    show_logs(job)
    history = [
        (clock(line["when"]), line["state"], line["attempt"], line["who"], line.get("note", "")) for line in job.history
    ]
    columns = ("when", "state", "attempt", "who", "note")
    if any("user" in line for line in job.history):  # the last column, so that scripts find the others where they were
        users = (line.get("user", "") for line in job.history)
        write_table((*columns, "user"), [(*row, user) for row, user in zip(history, users, strict=True)])
    else:
        write_table(columns, history)


def show_logs(job: Job) -> None:
    for log in job.logs:
        rank = f", rank {log['rank']}" if job.workers > 1 else ""
        problem = f" (output is missing: {log['problem']})" if "problem" in log else ""
        write_line(f"log of attempt {log['attempt']}{rank}: {log['machine']}:{log['path']}{problem}")
        for line in log.get("last_lines", "").splitlines():
            write_line(f"  | {line.expandtabs()}")
