"""What people type out of habit from other tools: etcdctl, redis-cli, consul and the shell.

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
}
"""Commands of other tools that are not verbs of raftkv, each with the advice that the error message gives."""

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
        **dict.fromkeys(("ignore-value", "refresh"), SET_TTL),
    },
    "get": {
        "detailed": DETAILS,
        "base64": "raftkv get KEY --raw | base64",
        **dict.fromkeys(("keys", "separator", "list", "all"), LIST),
        **dict.fromkeys(("r", "recurse", "recursive"), "raftkv get PREFIX --prefix"),
    },
    "del": {
        **dict.fromkeys(("cas", "modify-index", "if-match", "rev", "revision"), f"raftkv del KEY {IF_REVISION}"),
        **dict.fromkeys(("r", "rf", "recurse", "recursive"), "raftkv del PREFIX --prefix"),
        "prev-kv": "raftkv txn, with a get before the del",
    },
    "lock": {
        **dict.fromkeys(("n", "nb", "nonblock"), "raftkv lock NAME --wait 0 -- COMMAND, which does not wait"),
        **dict.fromkeys(("c", "command"), "raftkv lock NAME -- sh -c 'COMMAND'"),
    },
    "": dict.fromkeys(("scan", "pattern"), LIST),
}
"""For each verb, options of other tools without their dashes, and the command to use. "" stands for no verb."""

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
    name = name.lstrip("-").lower()
    return "--endpoints HOST:PORT" if name in ("http-addr", "host") else OPTION_ADVICE.get(verb, {}).get(name, "")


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


SUBMIT_ADVICE = {
    **dict.fromkeys(("--gpu", "--gpus", "--gres"), "--resources gpu=1"),
    **dict.fromkeys(("--cpus", "--cpus-per-task"), "--resources cpu=4"),
    "--mem": "--resources mem_gb=64",
    "--nodes": "--workers",
    "--time": "--run-limit",
    "--partition": "--queue",
    **dict.fromkeys(("--chdir", "--cwd"), "--directory"),
}
"""What `job submit` has in place of options of sbatch and hq."""


def queue_advice(message: str, options: Container[str]) -> str:
    """Continues the message that a job does not exist. In Slurm, an id is unique across all queues."""
    is_unknown_id = message.startswith("there is no job ")
    return "; if it is in another queue, name that with --queue" if is_unknown_id and "--queue" not in options else ""
