"""What people type out of habit from etcdctl, redis-cli, consul, Slurm, RQ, Celery, kubectl and the shell.

Commands that mean the same are accepted. For the others, the error names the command to use.
"""

import os
from typing import Container, Sequence

LIST = "raftkv get PREFIX --prefix --keys-only (PREFIX has no *, and '' lists all keys)"
DETAILS = "raftkv get KEY -o json"
EXPIRING_PUT = "raftkv put KEY VALUE --ttl SECONDS"
PUT_IF_ABSENT = "raftkv put KEY VALUE --if-absent"
IF_REVISION = f"--if-revision N, with the mod_revision from {DETAILS}"
COMPARE_AND_SET = f"raftkv put KEY VALUE {IF_REVISION}"
TIME_LEFT = f"raftkv get KEY --ttl; for its lease, raftkv lease ttl ID, with the lease_id from {DETAILS}"
SET_TTL = "raftkv put KEY --keep-value --ttl SECONDS"
PUT_FILE = "raftkv put KEY - < FILE"
ENDPOINTS = "--endpoints HOST:PORT"
SUBMIT = "raftkv job submit -- COMMAND"
WORK = "raftkv job work --logs DIR"
RUN_LIMIT = "--run-limit DURATION"
FILE_SUFFIXES = (".json", ".yaml", ".yml", ".toml", ".hcl", ".ini", ".conf", ".cfg", ".xml", ".txt", ".pem", ".crt")

VERB_ALIASES: dict[tuple[str, ...], str] = {
    ("delete",): "del",
    ("rm",): "del",
    ("set",): "put",
    ("endpoint", "status"): "status",
    ("endpoint", "health"): "health",
    ("endpoint", "status", "--cluster"): "status",
    ("kv", "get"): "get",
    ("kv", "put"): "put",
    ("kv", "delete"): "del",
    ("compaction",): "compact",
}
"""The first words of a command line, and the verb that they mean."""

OPTIONS: dict[str, str] = {"--write-out": "--output", "-w": "-o", "-recurse": "--prefix"}
"""Maps options of other tools to raftkv's names for them."""

UNKNOWN_VERB_ADVICE: dict[str, str] = {
    **dict.fromkeys(("ls", "list", "keys", "scan"), LIST),
    "dbsize": "raftkv get '' --prefix --count-only",
    "exists": "raftkv get KEY, whose exit code is 3 if the key does not exist",
    "incr": "raftkv counter NAME 1",
    "decr": "raftkv counter NAME -1",
    "mget": "raftkv get for each key, or raftkv txn for all at one revision",
    "setnx": PUT_IF_ABSENT,
    "cas": COMPARE_AND_SET,
    **dict.fromkeys(
        ("mset", "msetnx", "multi", "getset", "getdel"), "raftkv txn, which runs several operations at one revision"
    ),
    **dict.fromkeys(("unlink", "remove", "unset"), "raftkv del KEY"),
    "incrby": "raftkv counter NAME NUMBER",
    "lpush": "raftkv queue put NAME VALUE",
    "rpush": "raftkv queue put NAME VALUE",
    "lpop": "raftkv queue claim NAME",
    "rpop": "raftkv queue claim NAME",
    "llen": "raftkv queue length NAME",
    "subscribe": "raftkv watch KEY",
    "publish": "raftkv put KEY VALUE, which raftkv watch KEY prints",
    "flushall": "raftkv del '' --prefix --all, which deletes every key",
    "flushdb": "raftkv del '' --prefix --all, which deletes every key",
    "unlock": "raftkv lock NAME --break TOKEN, with the token from raftkv lock NAME --queue",
    "session": "raftkv lease",
    "ping": "raftkv health",
    "info": "raftkv status",
    "operator": "raftkv member or raftkv move-leader",
    "join": "raftkv serve --join HOST:PORT",
    "leave": "raftkv member remove NAME",
    "force-leave": "raftkv member remove NAME",
    "backup": "raftkv snapshot save FILE",
    "dump": "raftkv export",
    "load": "raftkv import FILE",
    "make-mirror": "raftkv export | raftkv import --endpoints TARGET, which copies the keys once",
    "restore": "raftkv snapshot restore FILE",
    **dict.fromkeys(("setex", "psetex"), EXPIRING_PUT),
    **dict.fromkeys(("expire", "pexpire", "expireat", "getex"), SET_TTL),
    "persist": "raftkv put KEY --keep-value, which removes the expiry",
    **dict.fromkeys(("ttl", "pttl"), TIME_LEFT),
    "alarm": "raftkv status, which lists the alarms as errors",
    "endpoint": "raftkv status or raftkv health",
    "kv": "raftkv get, raftkv put or raftkv del; raftkv export and raftkv import copy keys",
    "members": "raftkv member list",
    "check": "raftkv health or raftkv bench",
    "start": "raftkv serve or raftkv dev",
    "server": "raftkv serve or raftkv dev",
    "agent": "raftkv serve",
    **dict.fromkeys(("hset", "hmset"), "raftkv put NAME/FIELD VALUE, with a key for each field"),
    "hget": "raftkv get NAME/FIELD, with a key for each field",
    "hdel": "raftkv del NAME/FIELD, with a key for each field",
    "hgetall": "raftkv get NAME/ --prefix, with a key for each field",
    "sadd": "raftkv put NAME/MEMBER '', with a key for each member",
    "smembers": "raftkv get NAME/ --prefix --keys-only, with a key for each member",
    **dict.fromkeys(("blpop", "brpop"), "raftkv queue claim NAME"),
    **dict.fromkeys(("monitor", "psubscribe"), "raftkv watch PREFIX --prefix"),
    "worker": f"{WORK} to start a worker, or raftkv job workers to list them",
    **dict.fromkeys(("workers", "sinfo", "nodes"), "raftkv job workers"),
    **dict.fromkeys(("submit", "sbatch", "srun", "qsub", "enqueue", "call", "run"), SUBMIT),
    **dict.fromkeys(("apply", "create"), f"{SUBMIT} for a job, or raftkv put KEY VALUE for a key"),
    **dict.fromkeys(("squeue", "qstat", "ps", "inspect"), "raftkv job list --active"),
    "sacct": "raftkv job list, or raftkv usage",
    **dict.fromkeys(("scancel", "qdel", "cancel", "kill", "revoke"), "raftkv job cancel ID"),
    **dict.fromkeys(("describe", "scontrol", "result"), "raftkv job show ID"),
    "logs": "raftkv job logs ID",
    "requeue": "raftkv job retry ID",
    **dict.fromkeys(("drain", "cordon"), "raftkv job drain"),
}
"""Commands of other tools that are not verbs of raftkv, each with the advice that the error message gives."""

UNKNOWN_ACTION_ADVICE: dict[str, dict[str, str]] = {
    "job": {
        **dict.fromkeys(("status", "state", "info", "get", "stat"), "raftkv job show ID, or raftkv job list for all"),
        **dict.fromkeys(("describe", "inspect", "history"), "raftkv job show ID"),
        **dict.fromkeys(("kill", "stop", "abort", "terminate", "revoke", "scancel"), "raftkv job cancel ID"),
        **dict.fromkeys(("delete", "del", "rm", "forget"), "raftkv job cancel ID, and then raftkv job remove ID"),
        **dict.fromkeys(
            ("purge", "empty", "clear", "clean", "prune"),
            "raftkv job cancel --state queued for jobs that wait, or raftkv job remove --state STATE for finished ones",
        ),
        **dict.fromkeys(("create", "add", "new", "enqueue", "apply", "call", "sbatch"), SUBMIT),
        **dict.fromkeys(("run", "start", "exec"), f"{SUBMIT} for a job, or {WORK} for a worker"),
        **dict.fromkeys(("ls", "ps", "queue", "queues", "squeue", "active"), "raftkv job list --active"),
        **dict.fromkeys(("log", "output", "tail", "cat", "attach"), "raftkv job logs ID"),
        "result": "raftkv job wait ID, which prints the result",
        **dict.fromkeys(("requeue", "restart", "rerun", "resubmit"), "raftkv job retry ID"),
        **dict.fromkeys(
            ("hold", "suspend"), "raftkv job pause for a whole queue, or raftkv job submit --hold for a new job"
        ),
        "release": "raftkv job unblock ID",
        **dict.fromkeys(("update", "edit", "priority"), "raftkv job prioritize; a job's other options cannot change"),
        "worker": UNKNOWN_VERB_ADVICE["worker"],
        **dict.fromkeys(("nodes", "machines", "sinfo"), "raftkv job workers"),
        "cordon": "raftkv job drain",
        "uncordon": "raftkv job reinstate",
    },
}
"""For each verb, the words that other tools have for its actions, and the command to use."""

PORT_OR_PREFIX = {"port": ENDPOINTS, "p": f"{ENDPOINTS} for a port, or --prefix for a prefix"}
OPTION_ADVICE: dict[str, dict[str, str]] = {
    "put": {
        **dict.fromkeys(("ex", "px", "exat", "pxat", "expire", "expires", "expiry"), EXPIRING_PUT),
        **dict.fromkeys(("nx", "if-not-exists", "create"), PUT_IF_ABSENT),
        **dict.fromkeys(("cas", "modify-index"), f"{COMPARE_AND_SET}, or --if-absent for a new key"),
        **dict.fromkeys(("xx", "ifeq", "if-value", "if-match", "rev", "revision"), COMPARE_AND_SET),
        **dict.fromkeys(("keepttl", "ignore-lease"), f"{EXPIRING_PUT}: each write replaces the expiry"),
        **dict.fromkeys(("acquire", "release", "session"), "raftkv lock NAME -- COMMAND"),
        **dict.fromkeys(("get", "prev-kv"), "raftkv txn, with a get before the put"),
        "base64": "base64 -d | raftkv put KEY -",
        "file": PUT_FILE,
        **dict.fromkeys(("p", "port"), ENDPOINTS),
        **dict.fromkeys(("ignore-value", "refresh"), SET_TTL),
    },
    "get": {
        **PORT_OR_PREFIX,
        "detailed": DETAILS,
        "base64": "raftkv get KEY --raw | base64",
        **dict.fromkeys(("keys", "separator", "list", "all"), LIST),
        **dict.fromkeys(("r", "recurse", "recursive"), "raftkv get PREFIX --prefix"),
    },
    "watch": PORT_OR_PREFIX,
    "del": {
        **PORT_OR_PREFIX,
        **dict.fromkeys(("cas", "modify-index", "if-match", "rev", "revision"), f"raftkv del KEY {IF_REVISION}"),
        **dict.fromkeys(("r", "rf", "recurse", "recursive"), "raftkv del PREFIX --prefix"),
        "prev-kv": "raftkv txn, with a get before the del",
    },
    "lock": {
        **dict.fromkeys(("n", "nb", "nonblock"), "raftkv lock NAME --wait 0 -- COMMAND, which does not wait"),
        **dict.fromkeys(("c", "command"), "raftkv lock NAME -- sh -c 'COMMAND'"),
    },
    "": {
        **dict.fromkeys(("scan", "pattern"), LIST),
        **dict.fromkeys(("p", "port", "u", "url"), ENDPOINTS),
        **dict.fromkeys(("a", "pass"), "--user NAME, which prompts for the password"),
        "tls": "--cacert FILE",
    },
}
"""For each verb, options of other tools without their dashes, and the command to use. "" stands for no verb."""

RESOURCE_ADVICE = {
    **dict.fromkeys(("--gpu", "--gpus", "--gres", "--gpus-per-node", "--num-gpus", "-G"), "--resources gpu=1"),
    **dict.fromkeys(("--cpu", "--cpus", "--cpus-per-task", "--num-cpus"), "--resources cpu=4"),
    **dict.fromkeys(("--mem", "--memory", "--mem-per-cpu", "--mem-per-gpu"), "--resources mem_gb=64"),
}
JOB_OPTION_ADVICE: dict[str, dict[str, str]] = {
    "": dict.fromkeys(("--partition", "-p", "--queues", "-q", "-Q"), "--queue NAME"),
    "submit": {
        **RESOURCE_ADVICE,
        "-c": "--resources cpu=4",
        **dict.fromkeys(("--constraint", "-C"), "--resources gpu_model=a100, or another text that workers have"),
        **dict.fromkeys(("--nodes", "-N", "--ntasks", "--replicas"), "--workers NUMBER"),
        "--namespace": "--queue NAME",
        "-n": "--workers NUMBER for several machines, or --queue NAME for a namespace",
        **dict.fromkeys(
            ("--time", "-t", "--time-limit", "--soft-time-limit", "--job-timeout", "--walltime", "--deadline"),
            RUN_LIMIT,
        ),
        **dict.fromkeys(
            ("--retries", "--retry", "--max-retries", "--retry-max", "--backoff-limit", "--restart", "--requeue"),
            "--attempts NUMBER, which also counts the first attempt",
        ),
        "--no-requeue": "--attempts 1",
        **dict.fromkeys(("--retry-interval", "--retry-backoff", "--backoff", "--pause"), "--retry-delay DURATION"),
        **dict.fromkeys(
            ("--name", "--job-name", "-J", "--job-id", "--task-id"),
            "--id ID, which is unique in its queue, or --label name=NAME",
        ),
        **dict.fromkeys(("--comment", "--description", "--meta", "--labels", "--tag", "-l"), "--label NAME=VALUE"),
        **dict.fromkeys(("--chdir", "--cwd", "--workdir", "-D"), "--directory DIR"),
        "--export": "--env NAME=VALUE, or --here",
        **dict.fromkeys(
            ("--dependency", "-d", "--depends-on"), "--needs ID, or --follows ID to run also after a failure"
        ),
        **dict.fromkeys(("--array", "-a"), "--sweep NAME, with a file that has a command on each line"),
        **dict.fromkeys(("--begin", "--eta", "--schedule-at"), "--at TIME"),
        **dict.fromkeys(("--countdown", "--schedule-in", "--after"), "--delay DURATION"),
        "--schedule": "--cron TIMES, or --every DURATION",
        "--result-ttl": "--keep DURATION",
        "--failure-ttl": "--keep-failed DURATION",
        "--ttl": f"--keep DURATION to remove the finished job, or {RUN_LIMIT} to limit an attempt",
        **dict.fromkeys(("--nice", "--at-front"), "--priority NUMBER, where a larger number runs first"),
        **dict.fromkeys(("--account", "-A"), "--tenant NAME"),
        "--qos": "--class NAME",
        **dict.fromkeys(("--wrap", "--command"), SUBMIT),
        **dict.fromkeys(("--wait", "-W"), "raftkv job wait ID after the submit"),
        **dict.fromkeys(("--error", "--follow", "-f"), "raftkv job logs ID after the submit"),
        **dict.fromkeys(
            ("--mail-user", "--mail-type", "--exclusive", "--nodelist", "--exclude"),
            "--sbatch OPTION, if the job runs in Slurm",
        ),
    },
    "list": {
        **dict.fromkeys(("--status", "--states", "-t"), "--state STATE"),
        **dict.fromkeys(("-u", "--me", "--account"), "--owner NAME"),
        **dict.fromkeys(("--selector", "-l"), "--label NAME=VALUE"),
        **dict.fromkeys(("-A", "--all-namespaces"), "--active, for the unfinished jobs of all queues"),
        **dict.fromkeys(("-n", "--namespace"), "--queue NAME"),
        "--watch": "raftkv job watch",
    },
    "work": {
        **RESOURCE_ADVICE,
        **dict.fromkeys(("--concurrency", "-c"), "--resources cpu=4, which fits four jobs of one CPU"),
        "--burst": "--idle-timeout DURATION",
        **dict.fromkeys(("--hostname", "-n"), "--name NAME"),
        "--logfile": "--logs DIR, which gets the output of the jobs",
    },
    "claim": RESOURCE_ADVICE,
}
"""For each action of `job`, options of sbatch, hq, RQ, Celery and kubectl, and what to use. "" stands for all actions.

The options have their dashes and their case, because sbatch's -N is not its -n.
"""

SUBMIT_VALUE_ADVICE = {
    "--timeout": f"it limits one request to the cluster, and {RUN_LIMIT} limits the job",
    "--output": "it is the format of the answer, and raftkv job logs ID prints the output of the job",
}
"""Global options that mean something else to sbatch or RQ, and the advice if `job submit` refuses their value."""

SUBMIT_TIMEOUT = (
    f"--timeout would not limit the job: {RUN_LIMIT} does. To limit a request to the cluster, write --timeout before "
    "`job`"
)

SURPLUS_ADVICE: dict[str, str] = {
    **dict.fromkeys(("get", "del"), "one key at a time; a range has --range-end END or --prefix"),
    "watch": "watch takes one key, or a range with --prefix, and runs no command: "
    "raftkv watch KEY -o json | while read -r change; do COMMAND; done",
    "txn": "the transaction is read from one file, or from standard input",
    "put": "quote a value that has spaces, and write options before any --",
}
"""The advice for a verb that gets too many arguments."""


def option_advice(verb: str, name: str) -> str:
    """Returns what to use in place of another tool's option, such as `-cas` or redis-cli's `EX`, or ""."""
    if advice := job_option_advice(verb, name):
        return advice
    name = name.lstrip("-").lower()
    return ENDPOINTS if name in ("http-addr", "host") else OPTION_ADVICE.get(verb, {}).get(name, "")


def surplus_advice(verb: str, surplus: Sequence[str]) -> str:
    """Returns the advice for the words after a verb's last argument."""
    if verb == "put" and surplus[0].lower() in ("ex", "px", "exat", "pxat", "nx", "xx", "ifeq", "keepttl", "get"):
        commands = {option_advice(verb, word) for word in surplus}
        if commands >= {EXPIRING_PUT, PUT_IF_ABSENT}:
            return f"use {EXPIRING_PUT} --if-absent"
        return f"use {option_advice(verb, surplus[0])}"
    return SURPLUS_ADVICE.get(verb, "quote a value that has spaces")


def is_file_reference(value: str) -> bool:
    """Whether a value is consul's `@FILE`. A missing file counts only if it cannot be a name such as `@org/team`."""
    is_path = value.startswith(("@/", "@./", "@../", "@~/")) or value.lower().endswith(FILE_SUFFIXES)
    return value.startswith("@") and (is_path or os.path.isfile(value[1:]))


def same_verb(words: Sequence[str]) -> tuple[str, int]:
    """Looks up the first words in VERB_ALIASES. Returns the verb and the number of words it replaces, or ("", 0)."""
    for count in (3, 2, 1):
        verb = VERB_ALIASES.get(tuple(words[:count]))
        if verb is not None:
            return verb, count
    return "", 0


def job_option_advice(command: str, name: str) -> str:
    """Returns what to use in place of an option of an action of `job`, or ""."""
    verb, _, action = command.partition(" ")
    if name[2:].isdigit():  # sbatch's -N2
        name = name[:2]
    return {**JOB_OPTION_ADVICE[""], **JOB_OPTION_ADVICE.get(action, {})}.get(name, "") if verb == "job" else ""


def queue_advice(message: str, options: Container[str]) -> str:
    """Continues the message that a job does not exist. In Slurm, an id is unique across all queues."""
    is_unknown_id = message.startswith("there is no job ")
    return "; if it is in another queue, name that with --queue" if is_unknown_id and "--queue" not in options else ""
