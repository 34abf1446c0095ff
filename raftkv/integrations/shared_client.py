"""One client per process for the adapters whose objects are numerous or get pickled, and have no `close`."""

import os

import raftkv
from raftkv.client.process import clock

_clients: dict[object, raftkv.Client] = {}
"""The clients, by the RAFTKV_ variables that they were made with. They also work in forked children."""


def shared_client() -> raftkv.Client:
    """Return the client for the cluster that the RAFTKV_ variables name at this moment."""
    variables = frozenset(item for item in os.environ.items() if item[0].startswith("RAFTKV_"))
    made_with = variables, clock.source is clock.MACHINE  # a client of raftkv.testing cannot serve a real cluster
    return _clients.get(made_with) or _clients.setdefault(made_with, raftkv.Client())
