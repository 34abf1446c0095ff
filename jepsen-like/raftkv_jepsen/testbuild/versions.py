"""Simulates the next version of raftkv: it reports another version, and knows one more write.

NEXT_PUT is a PUT with a number of its own.
"""

import sys
from typing import Any, Final

import raftkv
from raftkv.server.store import apply
from raftkv.wire import commands, validate, versions
from raftkv.wire.versions import read_version

VERSION: Final = "RAFTKV_JEPSEN_VERSION"
NEXT_PUT: Final = 63  # the last number of a write, so that no real one gets it soon


def become(text: str) -> None:
    """Call it before a Service is created."""
    version = read_version(text)
    assert version is not None, "a version has a number"
    assert NEXT_PUT not in apply._HANDLERS, "no real write has this number"
    raftkv.__version__ = text
    writes = commands.CLIENT_WRITES
    for name, module in list(sys.modules.items()):
        if name.startswith("raftkv") and getattr(module, "CLIENT_WRITES", None) is writes:
            module.CLIENT_WRITES = writes | {NEXT_PUT}  # type: ignore[attr-defined]
    versions.SINCE[NEXT_PUT] = version
    apply._HANDLERS[NEXT_PUT] = lambda state, command: apply._put(state, to_put(command))
    check = validate._CHECKS[commands.PUT]
    validate._CHECKS[NEXT_PUT] = lambda command, bounds: check(to_put(command), bounds)


def to_put(command: Any) -> list[Any]:
    return [commands.PUT, *command[1:]]
