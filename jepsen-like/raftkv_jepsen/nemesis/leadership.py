"""Leadership transfers in quick succession, to random members."""

import time
from typing import Final

from raftkv.errors import RaftKVError
from raftkv_jepsen.nemesis.context import FaultType, Injection, NemesisContext

TRANSFERS: Final = 3
BETWEEN_S: Final = 0.3


def transfer(context: NemesisContext) -> Injection:
    """Transfers leadership repeatedly. Refusals are expected: the target may be behind, or have another fault."""
    done = []
    with context.ask() as kv:
        for _ in range(TRANSFERS):
            name = context.draw.choice(context.nodes).name
            try:
                done.append(str(kv.move_leader(name)["name"]))
            except RaftKVError as error:
                done.append(f"not to {name} ({error.code})")
            time.sleep(BETWEEN_S)
    return Injection(", ".join(done), lambda: None)


KINDS: Final = (FaultType("transfer", "leadership", transfer, own=True),)
