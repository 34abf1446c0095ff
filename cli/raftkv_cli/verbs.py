"""All verbs with their modules and summaries. `raftkv --help` lists them without importing the modules."""

from importlib import import_module

from raftkv_cli.spec import Verb

GROUPS: dict[str, dict[str, tuple[str, str]]] = {
    "keys": {
        "put": ("put", "set a key, also with an expiry or on a condition"),
        "get": ("get", "read a key, or list a range of keys"),
        "del": ("delete", "delete a key or a range"),
        "watch": ("watch", "print changes as they happen"),
        "txn": ("txn", "run a conditional transaction"),
        "export": ("export", "write keys as JSON lines, to compare, keep in git or import"),
        "import": ("import_", "write the keys of an export into the cluster"),
        "lease": ("lease", "grant, renew, revoke and list leases"),
    },
    "coordination": {
        "lock": ("lock", "run a command while holding a lock"),
        "semaphore": ("semaphore", "run a command while holding a share of a limited capacity"),
        "elect": ("elect", "campaign in a leader election, or show its leader"),
        "barrier": ("barrier", "block scripts until a barrier opens, or until all have arrived"),
        "queue": ("queue", "distribute items to workers, each item to one worker at a time"),
        "counter": ("counter", "increment and read a counter"),
    },
    "jobs": {
        "job": ("job", "submit jobs, run them on workers, and track their state"),
        "pool": ("pool", "share machines, memory and licences, with priorities"),
        "usage": ("usage", "show how much the jobs of each tenant have used"),
        "celery": ("celery", "show the queues of Celery, and who holds their messages"),
    },
    "training": {
        "rendezvous": ("rendezvous", "list, show and close the runs of training jobs"),
        "torch-proxy": ("torch_proxy", "serve PyTorch's TCPStore protocol on this machine"),
        "torch-lighthouse": (
            "torch_lighthouse",
            "coordinate the replicas of a torchft job, without a single point of failure",
        ),
    },
    "cluster": {
        "dev": ("dev", "run a local cluster for development"),
        "serve": ("serve", "run one member"),
        "status": ("status", "show the state of every member"),
        "health": ("health", "check whether the endpoints can serve requests"),
        "doctor": ("doctor", "say what is wrong with a cluster or a data directory, and how to repair it"),
        "member": ("member", "list, add, remove, promote and replace members"),
        "move-leader": ("move_leader", "transfer leadership to another member"),
        "snapshot": ("snapshot", "save a member's data to a file, inspect the file, or start a new cluster from it"),
        "recover": ("recover", "after losing the quorum for good, start a new cluster from one member's data"),
        "compact": ("compact", "delete history older than a revision"),
        "defrag": ("defrag", "shrink the members' database files"),
        "limits": ("limits", "show the limits of the cluster, or change them while it runs"),
        "cert": ("cert", "make and renew the TLS certificates of members and users"),
        "user": ("user", "manage users and their roles"),
        "role": ("role", "manage roles and their permissions"),
        "auth": ("auth", "enable or disable authentication"),
        "bench": ("bench", "measure a cluster's throughput and latency"),
    },
    "this command": {
        "completion": ("completion", "print a script for the completion of your shell"),
        "version": ("version", "print the version"),
    },
}
"""The module and the summary of each verb, under the headings of `raftkv --help`."""
VERBS = {name: row for group in GROUPS.values() for name, row in group.items()}


def load_verb(name: str) -> Verb:
    """Imports the module of a verb."""
    module_name, summary = VERBS[name]
    verb = import_module(f"raftkv_cli.commands.{module_name}").VERB
    assert isinstance(verb, Verb), f"commands/{module_name}.py must define VERB"
    return verb._replace(name=name, summary=summary)
