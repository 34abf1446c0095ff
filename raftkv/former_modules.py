"""The names that modules had in earlier releases. A pickle names each class by its module, so it depends on them.

Pickles travel in both directions while a fleet is upgraded:

- An old pickle has to load here. So each former name can be imported, and has the classes of the present modules.
- A new pickle has to load in 0.9, which lacks the present names. So a class that has moved since then keeps the name of
  0.9 in `__module__`, and its module ends with a call of `keep_released_name`.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

FORMER_NAMES: Final = {
    "api.blocking.barrier": "client.blocking.barrier recipes.barrier",
    "api.blocking.counter": "client.blocking.counter recipes.counter",
    "api.blocking.election": "client.blocking.election recipes.election",
    "api.blocking.group": "client.blocking.group recipes.group",
    "api.blocking.job_claim": "client.blocking.job_claim",
    "api.blocking.jobs": "client.blocking.jobs recipes.jobs_blocking",
    "api.blocking.kept_lease": "client.blocking.kept_lease",
    "api.blocking.lock": "client.blocking.lock recipes.lock",
    "api.blocking.pool": "client.blocking.pool recipes.pool_blocking",
    "api.blocking.queue": "client.blocking.queue recipes.queue",
    "api.blocking.rendezvous": "client.blocking.rendezvous",
    "api.blocking.semaphore": "client.blocking.semaphore recipes.semaphore",
    "api.blocking.verbs_writes": "client.blocking.verbs_writes client.blocking.verbs client.guarded_blocking",
    "api.client": "client.client recipes.clients",
    "api.stopping": "client.recipes.stopping",
    "api.threads_client": "client.threads_client recipes.clients_blocking",
    "client.process.pickling": "client.pickling",
    "client.recipes.barrier": "recipes.barrier",
    "client.recipes.counter": "recipes.counter",
    "client.recipes.group": "recipes.group",
    "client.recipes.pool": "recipes.pool",
    "client.recipes.queue": "recipes.queue",
    "client.results": "client.watch_verbs",
    "client.sansio.auth_requests": "client.auth_requests",
    "client.sansio.txn": "client.txn",
    "client.sansio.watch_state": "client.watch_state client.watchstate",
    "client.verbs.writes": "client.verbs client.guarded",
    "errors": "errors.membership",
    "jobs.jobs": "client.recipes.jobs.jobs recipes.jobs",
    "jobs.model.job": "client.recipes.jobs.model.job client.recipes.jobs.model recipes.job_model",
    "jobs.model.options": "client.recipes.jobs.model.options client.recipes.jobs.options recipes.job_options",
    "jobs.queries.summary": "client.recipes.jobs.queries.summary client.recipes.jobs.progress",
    "jobs.storage.usage": "client.recipes.jobs.storage.usage client.recipes.jobs.usage",
    "jobs.worker.claim": "client.recipes.jobs.worker.claim",
    "jobs.worker.drain": "client.recipes.jobs.worker.drain client.recipes.jobs.drain",
    "jobs.worker.registry": "client.recipes.jobs.worker.registry client.recipes.jobs.workers recipes.job_workers",
    "locks.election": "client.recipes.election recipes.election",
    "locks.lock": "client.recipes.lock recipes.lock",
    "locks.semaphore": "client.recipes.semaphore recipes.semaphore",
    "rendezvous.round": "client.recipes.rendezvous.round",
    "rendezvous.store": "client.recipes.rendezvous.store",
}
"""For each module whose classes pickles can name, its former names, the newest first. All names are below `raftkv`."""


def keep_released_name(module_name: str) -> None:
    """Give the classes of a module its newest former name, under which they are then pickled.

    The former name becomes an alias of the module, because `inspect.getsource` and `typing.get_type_hints` look a class
    up there.
    """
    module = sys.modules[module_name]
    released = "raftkv." + FORMER_NAMES[module_name.removeprefix("raftkv.")].split()[0]
    package, _, name = released.rpartition(".")
    # dill takes the module from its package. If it failed, it would pickle a copy of the class.
    setattr(import_module(package), name, module)
    sys.modules[released] = module
    for value in vars(module).values():
        if isinstance(value, type) and value.__module__ == module_name:
            first_line = vars(value).get("__firstlineno__")
            value.__module__ = released
            if first_line is not None:  # Since Python 3.13, that assignment deletes it, and `inspect` needs it.
                value.__firstlineno__ = first_line  # type: ignore[attr-defined]


def moved_name(former: str, name: str) -> object:
    """What a former module had under this name. Raises AttributeError."""
    # Tools that walk through all modules ask for names such as `__file__`. That must not import anything.
    if not name.startswith("__"):
        for present, names in FORMER_NAMES.items():
            if former.removeprefix("raftkv.") in names.split():
                module = import_module(f"raftkv.{present}")
                if hasattr(module, name):
                    return getattr(module, name)
    raise AttributeError(f"module {former!r} has no attribute {name!r}")


class _Loader:
    """Makes a former module. It imports the present ones only when it is asked for a name."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = lambda name: moved_name(module.__name__, name)


def spec_of(module_name: str) -> ModuleSpec | None:
    """How to import a former module, or a package that had one. Returns None for any other name."""
    start = module_name.removeprefix("raftkv.") + "."
    if any(f"{former}.".startswith(start) for names in FORMER_NAMES.values() for former in names.split()):
        return ModuleSpec(module_name, _Loader(), is_package=True)  # type: ignore[arg-type]
    return None
