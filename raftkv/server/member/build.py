"""Which build of raftkv runs in which interpreter: both decide how fast it is (docs/performance.md)."""

import sysconfig
from typing import Final

from raftkv.server.raft import state


def is_optimized_python() -> bool:
    """Whether this interpreter was built with a profile. `make` then empties the flag that would use one."""
    return not sysconfig.get_config_var("PGO_PROF_USE_FLAG")


# As in the status of a member.
BUILD: Final = (
    f"{'plain' if state.__file__.endswith('.py') else 'compiled'},"
    f" {'optimized' if is_optimized_python() else 'unoptimized'} Python"
)
