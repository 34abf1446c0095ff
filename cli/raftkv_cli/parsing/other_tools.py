"""What people type out of habit from other tools: etcdctl, redis-cli, consul and the shell.

Commands that mean the same are accepted. For the others, the error names the command to use.
"""

from typing import Container, Sequence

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
    "ls": "raftkv get PREFIX --prefix --keys-only",
    "keys": "raftkv get PREFIX --prefix --keys-only",
    "exists": "raftkv get KEY, whose exit code is 3 if the key does not exist",
    "incr": "raftkv counter NAME 1",
    "decr": "raftkv counter NAME -1",
    "list": "raftkv get PREFIX --prefix --keys-only",
    "scan": "raftkv get PREFIX --prefix --keys-only",
    "mget": "raftkv get for each key, or raftkv txn for all at one revision",
    "setnx": "raftkv txn, which writes a key on conditions",
    "cas": "raftkv txn, which writes a key on conditions",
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
    "expire": "raftkv lease grant SECONDS, then raftkv put KEY VALUE --lease ID",
    "ttl": "raftkv lease ttl ID",
    "alarm": "raftkv status, which lists the alarms as errors",
    "endpoint": "raftkv status or raftkv health",
    "kv": "raftkv get, raftkv put or raftkv del",
    "members": "raftkv member list",
    "check": "raftkv health or raftkv bench",
    "start": "raftkv serve or raftkv dev",
    "server": "raftkv serve or raftkv dev",
    "agent": "raftkv serve",
}
"""Commands of other tools that are not verbs of raftkv, each with the advice that the error message gives."""


SEVERAL_KEYS_ADVICE: dict[str, str] = {
    "get": "one key at a time; a range has --range-end END or --prefix",
    "del": "one key at a time; a range has --range-end END or --prefix",
}
"""Verbs that take several keys in other tools, each with the advice that the error message gives."""

READ_ONLY_VERBS = ("get", "watch", "status", "health", "version")
"""Read-only verbs. Only these are suggested as the correction of a misspelled verb."""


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
