"""The client of adapters whose objects are many, or are pickled, and have no `close`."""

import os

import raftkv
from raftkv.client.process import clock

_clients: dict[object, raftkv.Client] = {}
"""By the variables that they were made with. They also work in forked children."""


def shared_client() -> raftkv.Client:
    """For the cluster that the variables name now."""
    variables = frozenset(item for item in os.environ.items() if item[0].startswith("RAFTKV_"))
    made_with = variables, clock.source is clock.MACHINE  # a client of raftkv.testing cannot serve a real cluster
    return _clients.get(made_with) or _clients.setdefault(made_with, raftkv.Client())
