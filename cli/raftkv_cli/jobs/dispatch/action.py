"""The arguments of `raftkv job dispatch`."""

from contextlib import suppress

from raftkv_cli.call import Call
from raftkv_cli.extras import require_posix
from raftkv_cli.holds.holding import ttl_option
from raftkv_cli.jobs.options import QUEUE, duration_option
from raftkv_cli.spec import Action, Argument, OneOf, Option, integer_at_least


def dispatch(call: Call) -> None:
    require_posix("job dispatch")
    from raftkv_cli.jobs.dispatch import daemon  # imported late, so that the other actions do not pay for it

    with suppress(KeyboardInterrupt):  # A signal is the normal way to exit, and leaves the launches running.
        daemon.run(call, call.argument("EXECUTOR", OneOf("slurm", "kubernetes")))


DISPATCH = Action(
    dispatch,
    "stay, and start a batch job or a pod for each queued job",
    (
        Argument("EXECUTOR", "slurm or kubernetes"),
        Argument("TEMPLATE", "file with the first lines of a batch script, or with one Pod"),
    ),
    (
        QUEUE,
        Option("--all-jobs", "launch all jobs (the default)"),
        Option(
            "--no-all-jobs",
            "for a queue that workers serve too: leave jobs with --here, --directory, --env or a gpu_model to them",
        ),
        Option("--logs", "directory for the output of jobs; Slurm's nodes must share it (default raftkv-logs)", "DIR"),
        ttl_option("")._replace(help="TTL of the claims; jobs survive an outage of half of it (default 4h)"),
        duration_option("--interval", "time between two polls of the executor (default 5)"),
        Option(
            "--max-pending",
            "launches that may wait for each set of resources (default 20)",
            "NUMBER",
            convert=integer_at_least(1),
        ),
        duration_option("--keep-failed", "how long a failed pod is kept for `kubectl describe` (default 24h)"),
        Option("--gpu-resource", "what Kubernetes calls a job's gpu (default nvidia.com/gpu)", "NAME"),
    ),
    description=(
        "Each launch claims its job, and runs the payload as a script, or the command of the pod's first container. "
        "Nothing before the claim uses an attempt: the job waits with the executor's reason, and the pause between its "
        "launches grows from 5 seconds to 4 minutes. A launch that cannot start, has an older template, or in Slurm "
        "has only the endpoints of removed members, is replaced after 5 minutes.\n\n"
        "The dispatcher stores only its registration, so it can be killed, run twice, and started during an outage."
    ),
    examples=(
        ("raftkv job dispatch slurm header.sh --queue train", "on a login node"),
        ("raftkv job dispatch kubernetes pod.yaml --queue train", "wherever kubectl reaches the cluster"),
    ),
)
