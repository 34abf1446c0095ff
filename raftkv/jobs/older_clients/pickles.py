"""Loads the pickles of version 0.4.0 and older, which name classes by modules that have moved since."""

import sys
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Final

_PACKAGE: Final = "raftkv.client.recipes.jobs"
_MOVED: Final = {
    ("drain", "DrainedMachine"): "worker.drain",
    ("model", "Job"): "model.job",
    ("options", "NewJob"): "model.options",
    ("progress", "JobSummary"): "queries.summary",
    ("usage", "Usage"): "storage.usage",
    ("workers", "Worker"): "worker.registry",
}
"""The present module of each class, by its former module and its name."""


def moved_class(module: str, name: str) -> object:
    """The `__getattr__` of a former module. It imports the class only when a pickle asks for it."""
    if (module, name) not in _MOVED:
        raise AttributeError(f"module '{_PACKAGE}.{module}' has no attribute {name!r}")
    return getattr(import_module(f"raftkv.jobs.{_MOVED[module, name]}"), name)


def register_former_modules() -> None:
    """Make the former modules importable. `model` is a package now, and has its own `__getattr__`."""
    for name in {module for module, _ in _MOVED} - {"model"}:
        former = sys.modules[f"{_PACKAGE}.{name}"] = ModuleType(f"{_PACKAGE}.{name}")
        vars(former)["__getattr__"] = partial(moved_class, name)
