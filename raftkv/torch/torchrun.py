"""The entry point by which torchrun finds the rendezvous backend `raftkv`.

torch loads this module while it imports its own rendezvous modules. elastic.py needs those modules, so it is imported
only when a handler is made. Otherwise a program that imports elastic.py first would run into a circular import.
"""

from typing import Any, Callable

from raftkv.torch import launcher


def create(params: Any) -> Any:
    """Make the handler, as `raftkv.torch.elastic.create` does."""
    from raftkv.torch import elastic

    return elastic.create(params)


def entry() -> Callable[[Any], Any]:
    """The value of the entry point in the group `torchrun.handlers`."""
    launcher.prepare()
    return create
