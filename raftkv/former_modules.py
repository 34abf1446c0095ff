"""The names that modules had in earlier releases. A pickle names each class and function by its module.

Pickles travel in both directions while a fleet is upgraded:

- An old pickle has to load here. So each former name can be imported, and has the classes of the present modules.
  The finder for that is in `raftkv/__init__.py`.
- A new pickle has to load in 0.9, which lacks api/, jobs/, locks/ and rendezvous/. So these packages call
  `mark_as_moved`, and their classes and functions keep the name of 0.9 in `__module__`.
"""

import sys
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Any, Final, ParamSpec, TypeVar

FORMER_NAMES: Final = {
    "api.base_client": "client.base_client",
    "api.blocking.barrier": "client.blocking.barrier recipes.barrier",
    "api.blocking.base_client": "client.blocking.base_client",
    "api.blocking.claims": "client.blocking.claims",
    "api.blocking.counter": "client.blocking.counter recipes.counter",
    "api.blocking.election": "client.blocking.election recipes.election",
    "api.blocking.group": "client.blocking.group recipes.group",
    "api.blocking.holding": "client.blocking.holding",
    "api.blocking.job_claim": "client.blocking.job_claim",
    "api.blocking.jobs": "client.blocking.jobs recipes.jobs_blocking",
    "api.blocking.kept_lease": "client.blocking.kept_lease",
    "api.blocking.lock": "client.blocking.lock recipes.lock",
    "api.blocking.pool": "client.blocking.pool recipes.pool_blocking",
    "api.blocking.queue": "client.blocking.queue recipes.queue",
    "api.blocking.rendezvous": "client.blocking.rendezvous",
    "api.blocking.semaphore": "client.blocking.semaphore recipes.semaphore",
    "api.blocking.verbs_base": "client.blocking.verbs_base",
    "api.blocking.verbs_cluster": "client.blocking.verbs_cluster",
    "api.blocking.verbs_combined": "client.blocking.verbs_combined",
    "api.blocking.verbs_leases": "client.blocking.verbs_leases",
    "api.blocking.verbs_reads": "client.blocking.verbs_reads",
    "api.blocking.verbs_users": "client.blocking.verbs_users",
    "api.blocking.verbs_watches": "client.blocking.verbs_watches",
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
"""For each module that pickles can name, its former names, the newest first. All names are below `raftkv`."""

_ALL_FORMER_NAMES: Final = " ".join(FORMER_NAMES.values()).split()


def former_module(module_name: str) -> ModuleType:
    """Make a former module, or a package that had one. Raises ModuleNotFoundError for any other name."""
    start = module_name.removeprefix("raftkv.") + "."
    if not any(f"{former}.".startswith(start) for former in _ALL_FORMER_NAMES):
        raise ModuleNotFoundError(f"No module named {module_name!r}", name=module_name)
    module = ModuleType(module_name)
    vars(module)["__getattr__"] = lambda name: moved_name(module_name, name)
    return module


def moved_name(former: str, name: str) -> object:
    """What a former module had under this name. It imports the present module. Raises AttributeError."""
    # Tools that walk through all modules ask for names such as `__file__`. That must not import anything.
    if not name.startswith("__"):
        for present, names in FORMER_NAMES.items():
            if former.removeprefix("raftkv.") in names.split():
                module = import_module(f"raftkv.{present}")
                if hasattr(module, name):
                    return getattr(module, name)
    raise AttributeError(f"module {former!r} has no attribute {name!r}")


def mark_as_moved(package_name: str) -> None:
    """Keep the name of a package that 0.9 lacks, and those of all its modules, out of the way of pickles."""
    sys.modules[package_name].__class__ = _MovedModule


class _MovedModule(ModuleType):
    def __setattr__(self, name: str, value: Any) -> None:
        """Python calls this for each module of a package, as soon as it has imported that module."""
        if type(value) is ModuleType and value.__name__ == f"{self.__name__}.{name}":
            value.__class__ = _MovedModule
            if names := FORMER_NAMES.get(value.__name__.removeprefix("raftkv.")):
                _keep_former_name(value, f"raftkv.{names.split()[0]}")
        super().__setattr__(name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        """Let the process that loads the pickle import this module only if it has it.

        cloudpickle sends the module raftkv.jobs with any function that mentions `raftkv` and `jobs`, as
        `raftkv.Client().jobs("train")` does. `locate` returns None for a module that does not exist.
        """
        from pydoc import locate

        return locate, (self.__name__,)


def _keep_former_name(module: ModuleType, former: str) -> None:
    """Give the module's classes, methods and functions this former name, under which they are then pickled.

    That name becomes an alias of the module, because `inspect.getsource` and `typing.get_type_hints` look a class up
    there.
    """
    package, _, name = former.rpartition(".")
    # dill takes the module from its package. If that failed, it would pickle a copy of the class.
    setattr(import_module(package), name, module)
    sys.modules[former] = module
    values = list(vars(module).values())
    while values:
        value: Any = values.pop()
        if isinstance(value, (classmethod, staticmethod)):
            values.append(value.__func__)
        elif isinstance(value, (FunctionType, TypeVar, ParamSpec)) and value.__module__ == module.__name__:
            value.__module__ = former
        elif isinstance(value, type) and value.__module__ == module.__name__:
            members = dict(vars(value))
            value.__module__ = former
            if "__firstlineno__" in members:  # That assignment deletes it, and `inspect` needs it.
                value.__firstlineno__ = members["__firstlineno__"]  # type: ignore[attr-defined]
            values += members.values()
