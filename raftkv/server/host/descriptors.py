"""File descriptors: the limit is raised at startup, and some are reserved for the log, the store and the peers.

If descriptors ran out, the Raft log could not open its next segment file. So the member refuses clients before that.
"""

import logging
import resource
from dataclasses import replace
from typing import Final

from raftkv.common.limits import Limits
from raftkv.server.support import system_calls

log = logging.getLogger("raftkv")

# The descriptors needed besides client connections: for log segments, the store and its copies, snapshots, peers,
# listeners and refused clients.
RESERVED: Final = 256


def raise_open_files_limit() -> None:
    """Raise the soft limit of open files to the hard one, as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = system_calls.open_files_max()
    if soft != highest:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (highest, hard))
        except (OSError, ValueError) as error:
            log.warning("cannot raise the limit of open files from %d to %d: %s", soft, highest, error)


def soft_limit(which: int) -> int | None:
    """This process's soft limit for the resource `which` (getrlimit(2)); None if it is unlimited."""
    soft, _ = resource.getrlimit(which)
    return None if soft == resource.RLIM_INFINITY else soft


def with_fitting_connections(limits: Limits) -> Limits:
    """Return `limits` with `client_connections_max` lowered, if necessary, to fit the limit on open files."""
    open_files = soft_limit(resource.RLIMIT_NOFILE)
    if open_files is None or open_files >= limits.client_connections_max + RESERVED:
        return limits
    return replace(limits, client_connections_max=max(1, open_files - RESERVED))
