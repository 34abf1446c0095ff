"""How long a job has run, as lists on a terminal and in the console show it."""

from raftkv.jobs.model.job import RETRYABLE, RUNNING, Job


def run_seconds(job: Job, now: float) -> float | None:
    """The sum of the job's runs since its submission or its last `retry`, or None if it has not run since then.

    A training that was preempted twice has three runs, and the waits between them do not count. A run that has not
    finished counts until `now`. Runs that have left the bounded history are missing.
    """
    total: float | None = None
    until = now
    try:
        for number, line in enumerate(reversed(job.history)):
            if number and line["state"] in RETRYABLE:  # Only a retry leaves such a state.
                break
            if line["state"] == RUNNING:
                # The two times may come from the clocks of different machines.
                total = (total or 0.0) + max(until - line["when"], 0.0)
            until = line["when"]
    except (LookupError, TypeError):  # Another program has written the document.
        return None
    return total
