"""The client of adapters whose objects are many, or are pickled, and have no `close`."""

import os

import raftkv

_clients: dict[object, raftkv.Client] = {}
"""By the variables that they were made with. They also work in forked children."""


def shared_client() -> raftkv.Client:
    """For the cluster that the variables name now."""
    made_with = frozenset(item for item in os.environ.items() if item[0].startswith("RAFTKV_"))
    return _clients.get(made_with) or _clients.setdefault(made_with, raftkv.Client())
