"""The classes and functions that programs use, and so the reference describes."""

import inspect
from pathlib import Path
from typing import Any, Iterator

import raftkv
import raftkv.testing

CLIENT_FOLDERS = [Path(raftkv.__file__).with_name(name) for name in ("api", "jobs", "rendezvous", "locks", "client")]
"""The code of the client library."""

NOT_FOR_PROGRAMS = {
    "Job": """at_revision begun cancelled failed given_back given_up has_entry interrupted is_same moved pack
        partly_completed prioritized released remarked retried signed stalled submitted succeeded timed_out without_need
        without_wait""",
    "NewJob": "made",
    "Cluster": "add answer close end_lease expect pass_time pass_time_async remove set_clocks take_over wait watch",
    **dict.fromkeys(["Watch", "AsyncWatch"], "abandon"),
    **dict.fromkeys(["Put", "Delete", "Get", "Range", "Txn"], "command"),
}
"""Methods without an underscore that only other modules of raftkv call."""

MADE_BY_PROGRAMS = [
    "AsyncClient",
    "Client",
    "CreateRevision",
    "Delete",
    "Get",
    "Lease",
    "ModRevision",
    "NewJob",
    "Put",
    "Range",
    "Value",
    "Version",
]
"""Programs get the objects of all other classes from methods."""


def public_objects() -> dict[str, Any]:
    """What `raftkv` and `raftkv.testing` offer, without the errors, which have a page of their own."""
    found = {name: getattr(raftkv, name) for name in dir(raftkv) if not name.startswith("_")}
    found["Cluster"] = raftkv.testing.Cluster
    return {
        name: value
        for name, value in found.items()
        if (inspect.isfunction(value) or (inspect.isclass(value) and not issubclass(value, Exception)))
        and value.__module__.startswith("raftkv.")
    }


def public_members(cls: type) -> Iterator[tuple[str, Any]]:
    """The methods and properties that raftkv gives this class, with those that it inherits."""
    members = {
        name: member
        for base in reversed(cls.__mro__)
        if base.__module__.startswith("raftkv.")
        for name, member in vars(base).items()
    }
    hidden = NOT_FOR_PROGRAMS.get(cls.__name__, "").split()
    for name, member in members.items():
        if not name.startswith("_") and name not in hidden and (inspect.isfunction(member) or type(member) is property):
            yield name, member
