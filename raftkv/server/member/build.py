"""Describes the build of raftkv and of the interpreter. Both affect the speed (docs/performance.md)."""

import sysconfig
from typing import Final

from raftkv.server.raft import state


def is_optimized_python() -> bool:
    """Whether CPython was built with profile-guided optimization. Such a build leaves PGO_PROF_USE_FLAG empty."""
    return not sysconfig.get_config_var("PGO_PROF_USE_FLAG")


# The member's status shows this text.
BUILD: Final = (
    f"{'plain' if state.__file__.endswith('.py') else 'compiled'},"
    f" {'optimized' if is_optimized_python() else 'unoptimized'} Python"
)
