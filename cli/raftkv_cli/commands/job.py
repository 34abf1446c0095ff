"""`raftkv job`: a job queue for the shell. The actions are in jobs/."""

from raftkv_cli.holding import (
    LEFTOVERS,
)
from raftkv_cli.jobs.changes import change, pause, prioritize
from raftkv_cli.jobs.claim import GRACE, TTL, claim, complete, fail, heartbeat, nack, work_on_machine
from raftkv_cli.jobs.listing import list_, show
from raftkv_cli.jobs.machines import drain, reinstate, workers
from raftkv_cli.jobs.options import PRIORITY, STATES, duration_option, short_name
from raftkv_cli.jobs.submit import DURATIONS, directory, submit, variable
from raftkv_cli.jobs.watching import wait, watch
from raftkv_cli.local_time import local_time
from raftkv_cli.spec import (
    Action,
    Argument,
    OneOf,
    Option,
    Verb,
    integer_at_least,
)
from raftkv_cli.waiting import CONFLICT, WAIT

ACTIONS = {
    "submit": Action(
        submit,
        (),
        ("PAYLOAD",),
        options=(
            *("--sweep", "--needs-label", "--follows-label", "--max-failures"),
            *("--id", "--priority", "--attempts", "--workers", "--label", "--hold"),
            *("--cron", "--zone", "--missed"),
            *("--delay", "--retry-delay", "--after", "--pause"),
            *("--at", "--needs", "--follows", "--lines", "--retry-timed-out", "--resources", *DURATIONS),
            *("--tenant", "--class"),
            *("--directory", "--env"),
        ),
        command=True,
    ),
    "list": Action(list_, options=("--state", "--label", "--sweep", "--owner", "--limit", "--summary")),
    "show": Action(show, ("ID",)),
    "claim": Action(
        claim, options=("--wait", CONFLICT.name, "--ttl", "--grace", LEFTOVERS.name, "--resources"), command=True
    ),
    "work": Action(
        work_on_machine,
        options=(
            *("--logs", "--resources", "--pool", "--name", "--address", "--state-dir"),
            *("--ttl", "--grace", "--idle-timeout"),
        ),
    ),
    "heartbeat": Action(heartbeat, ("ID", "TOKEN"), ("PROGRESS",), options=("--link",)),
    "complete": Action(complete, ("ID", "TOKEN"), ("RESULT",)),
    "fail": Action(fail, ("ID", "TOKEN"), ("ERROR",), options=("--no-retry",)),
    "nack": Action(nack, ("ID", "TOKEN"), options=("--delay",)),
    **{
        name: Action(change, (), ("ID",), options=("--state", "--label", "--sweep", "--owner"))
        for name in ("cancel", "unblock", "retry", "remove", "release")  # release is the older name of unblock
    },
    "prioritize": Action(prioritize, ("ID", "PRIORITY")),
    "pause": Action(pause),
    "resume": Action(pause),
    "workers": Action(workers),
    "drain": Action(drain, ("MACHINE",), options=("--wait", "--reason", "--force")),
    "reinstate": Action(reinstate, ("WORKER",)),
    "watch": Action(watch, (), ("ID",)),
    "wait": Action(wait, (), ("ID",), options=("--label", "--sweep")),
}

VERB = Verb(
    description=(
        "submit PAYLOAD creates a job and prints its id; submit -- COMMAND quotes the words of COMMAND for the shell. "
        "work stays and runs the payloads of jobs as commands, as many at once as fit this machine, each with its own "
        "GPUs and log file. "
        "claim -- COMMAND claims the next job and runs COMMAND with RAFTKV_JOB (the payload, "
        "unless it has more than 100,000 bytes), RAFTKV_JOB_FILE (the path of a file with the payload), "
        "RAFTKV_JOB_ID, RAFTKV_JOB_TOKEN, RAFTKV_JOB_ATTEMPT and RAFTKV_JOB_RANK in its environment. If COMMAND exits "
        "with 0, the job is completed; otherwise the attempt has failed. What COMMAND writes to the file "
        "RAFTKV_JOB_RESULT_FILE is kept as the job's result, or with its error. "
        "If this process gets SIGTERM, SIGINT, SIGHUP or SIGQUIT, the job is queued again whatever the exit code, once "
        "all that COMMAND started has ended, and the attempt does not count. "
        "claim without COMMAND prints ID TOKEN PAYLOAD. "
        "Then run heartbeat ID TOKEN at least once per --ttl, and finally complete ID TOKEN or fail ID TOKEN. "
        "An outdated token is refused. wait ID waits for the end of a job, and prints its result; exit code 1: "
        "it has not succeeded. wait --sweep and wait --label do so for all such jobs, and show the progress. "
        "pause starts no more jobs of the queue until resume. workers lists the workers, and "
        "which machines are set aside because jobs have failed there and then succeeded elsewhere; "
        "drain MACHINE lets a machine finish its jobs and start no more; reinstate WORKER gives either jobs again."
    ),
    actions=ACTIONS,
    arguments=(
        Argument(
            "ACTION",
            "submit, list, show, work, claim, heartbeat, complete, fail, nack, cancel, unblock, retry, remove, "
            "prioritize, watch, wait, pause, resume, workers, drain or reinstate "
            "(release is the older name of unblock)",
        ),
        Argument(
            "NAME",
            "submit: the payload (- reads standard input); drain, reinstate: a machine; others: the id of the job",
            required=False,
        ),
        Argument(
            "VALUE",
            "heartbeat, complete, fail, nack: the token of the claim; prioritize: the new priority",
            required=False,
        ),
        Argument("MORE", "heartbeat: progress; complete: result; fail: error message", required=False),
    ),
    options=(
        Option(
            "--queue",
            "name of the job queue (default jobs); work: one or several, as A,B; drain, reinstate: one or several "
            "(default: all queues of the machine)",
            "NAME",
            list_in=("work", "drain", "reinstate"),
        ),
        Option("--worker", "name of this worker in the history (default host:pid)", "NAME"),
        Option("--id", "submit: id of the job; submitting the same id again does not create a second job", "ID"),
        Option("--priority", "submit: jobs with a larger priority run first (default 0)", "NUMBER", convert=PRIORITY),
        Option(
            "--attempts", "submit: maximum number of attempts (default 3)", "NUMBER", convert=integer_at_least(1, 10**6)
        ),
        duration_option("--run-limit", "submit: maximum time of one attempt, as 90, 10m, 2h or 7d (default: no limit)"),
        Option("--retry-timed-out", "submit: after an attempt that took longer than --run-limit, make another one"),
        duration_option(
            "--progress-limit",
            "submit: an attempt has failed if its worker reports no progress for so long (default: no limit)",
        ),
        Option(
            "--resources",
            "submit: what the worker must have, a text or at least a number, as gpu=a100,mem_gb=40; claim: "
            "what this worker has; work: what this machine has, beside or instead of the cpu, mem_gb, gpu and "
            "gpu_model that it finds",
            "NAME=VALUE,...",
        ),
        Option(
            "--workers",
            "submit: number of workers that run the job together (default 1)",
            "NUMBER",
            convert=integer_at_least(1, 10**4),
        ),
        Option("--lines", "submit: submit a job for each line of standard input; --id ID names them ID.1, ID.2 ..."),
        Option(
            "--label",
            "submit: labels of the job; list, cancel, unblock, release, retry, remove, wait: "
            "all jobs with these labels",
            "NAME=VALUE,...",
        ),
        Option(
            "--sweep",
            "submit: a job with the label sweep=NAME for each line of the file PAYLOAD or of standard input, unless "
            "it exists; others: as --label sweep=NAME",
            "NAME",
            if_repeated="refuse",
        ),
        Option("--summary", "list: print only how many jobs are in each state"),
        Option(
            "--max-failures",
            "submit: when so many jobs with the same labels have failed, cancel those that wait (default: no limit)",
            "NUMBER",
            convert=integer_at_least(1),
        ),
        Option(
            "--needs-label",
            "submit: queue the job when all jobs that have these labels now have succeeded",
            "NAME=VALUE,...",
        ),
        Option("--follows-label", "submit: as --needs-label, but they may also end without success", "NAME=VALUE,..."),
        Option(
            "--directory", "submit: where `work` runs the command (default: where it runs)", "DIR", convert=directory
        ),
        Option(
            "--env",
            "submit: a variable for the command, which all who can read the job see; can be repeated",
            "NAME=VALUE",
            convert=variable,
            repeats=True,
        ),
        Option(
            "--tenant",
            "submit: the owner of the job; with users, the user (default) or one of its roles",
            "NAME",
            convert=short_name,
        ),
        Option("--class", "submit: the job's priority class in the pool of its worker", "NAME", convert=short_name),
        Option(
            "--owner",
            "list, cancel, unblock, release, retry, remove: all jobs of this owner",
            "NAME",
            convert=short_name,
        ),
        Option("--reason", "drain: why; `workers` and the console show it", "TEXT"),
        Option("--force", "drain: also a machine that no queue knows, as one that is down"),
        Option("--hold", "submit: keep the job on hold until `unblock ID`"),
        duration_option(
            "--delay",
            "submit: queue the job after this time, as 90, 10m, 2h or 7d; nack: let the job wait so long "
            "(default: none)",
        ),
        Option(
            "--at",
            "submit: queue the job at this local time, as 23:30 (the next one) or 2030-12-31T23:30",
            "TIME",
            convert=local_time,
        ),
        duration_option(
            "--every",
            "submit: make a new job with this payload each time so much time has passed, and the last one has ended",
        ),
        Option("--cron", "submit: make a new job with this payload at these times, as '0 6 * * mon-fri'", "TIMES"),
        Option("--zone", "submit: time zone of --cron, as Europe/Berlin (default UTC)", "ZONE"),
        Option(
            "--missed",
            "submit: after times of --cron were missed, make one run (once, the default) or none (skip)",
            "WHAT",
            convert=OneOf("once", "skip"),
        ),
        Option("--needs", "submit: queue the job when these jobs have succeeded", "ID,..."),
        Option("--follows", "submit: queue the job when these jobs have ended, also without success", "ID,..."),
        duration_option(
            "--retry-delay", "submit: time between a failed attempt and the next one, doubled each time (default: none)"
        ),
        duration_option(
            "--keep", "submit: remove the job so long after it has succeeded or was cancelled (default: never)"
        ),
        duration_option(
            "--keep-failed", "submit: remove the job so long after it has failed or timed out (default: never)"
        ),
        Option("--link", "heartbeat: where to see more, such as the URL of a log; `list` and `watch` show it", "URL"),
        Option("--limit", "list: print only so many jobs, the oldest", "NUMBER", convert=integer_at_least(1)),
        Option(
            "--state",
            "list, cancel, unblock, release, retry, remove: all jobs in this state",
            "STATE",
            convert=OneOf(*STATES),
        ),
        WAIT._replace(
            help=f"claim: {WAIT.help}; drain: wait until the machine has no job, and SECONDS can be left out",
            bare_in=("drain",),
        ),
        CONFLICT,
        TTL._replace(
            help=f"{TTL.help}; work: time until the jobs of a failed machine run again; they survive an outage of "
            "about half of it (default 300)"
        ),
        GRACE._replace(help=f"{GRACE.help}; work: time between SIGTERM and SIGKILL when a job is ended (default 30)"),
        Option("--logs", "work: directory for the output of jobs", "DIR"),
        Option("--pool", "work: start a job only with a grant of this pool (default: none)", "NAME"),
        Option("--name", "work: name of this machine (default: its host name)", "NAME"),
        Option(
            "--address",
            "work: where the other machines of a job reach this one (default: its address towards the cluster)",
            "HOST",
        ),
        Option(
            "--state-dir",
            "work: local directory in which it notes the running jobs (default ~/.local/state/raftkv/workers/NAME)",
            "DIR",
        ),
        duration_option("--idle-timeout", "work: end when no job has run for so long (default: never)"),
        LEFTOVERS.of("claim"),
        Option("--no-retry", "fail: do not try the job again"),
        duration_option("--after", "submit: the older name of --delay"),
        duration_option("--pause", "submit: the older name of --retry-delay"),
    ),
    examples=(
        ("raftkv job submit 'train --config a.yaml' --attempts 5 --run-limit 3600", "prints the id of the job"),
        ("raftkv job submit -- train --name 'my run'", "a command line, without further quotes"),
        ("raftkv job work --queue train,eval --logs /var/log/jobs", "runs jobs on this machine until it is stopped"),
        ("raftkv job claim -- sh -c '. \"$RAFTKV_JOB_FILE\"'", "runs the next job, a line for the shell"),
        ("raftkv job submit merge --needs a,b,c --retry-delay 1m", "runs when a, b and c have succeeded"),
        ("raftkv job submit train --resources gpu=a100 --run-limit 2h --retry-timed-out", "for workers that have one"),
        ("raftkv job submit --sweep lr commands.txt --max-failures 10", "a job for each line"),
        ("raftkv job wait --sweep lr", "shows the progress; exit code 0 if all have succeeded"),
        ("raftkv job retry --state failed --label run=7", "runs all of them again that have failed"),
        ("raftkv job drain gpu-7 --wait --reason 'new driver'", "returns when the machine has finished its jobs"),
        ("raftkv job watch 1f00c0de", "prints each change until the job has ended"),
        ("raftkv job wait merge && ./deploy.sh", "only if the job has succeeded"),
    ),
    writes=True,
    takes_command=True,
)
