"""Which version of raftkv brought which write: what a cluster of mixed versions may have in its log.

An entry that a member cannot carry out would leave its store behind those of the others. So the leader takes a write
only when every member knows it (replica/service.py), and a member that meets one that it does not know stops
(store/apply.py). A new command gets a row here with the version that it appears in; what an existing command may hold
never grows: that is a new command, or a new BATCH_VERSION.

An existing command must also keep its effect, because members of two versions apply the same log. So a changed rule of
apply, or a new kind of stored record, belongs to a new *format* of the store. The format is replicated, and rises with
the first write that needs it. Older versions refuse a store of a newer format.
"""

import re
from typing import Final, TypeAlias

from raftkv.wire.commands import CLIENT_WRITES, LIMITS_SET, RESERVED, SYSTEM_WRITES, TAKE
from raftkv.wire.pools import POOL_ASK, POOL_ASK_EXTENDED, POOL_CONFIGURE, POOL_SET_MACHINES
from raftkv.wire.users import ROLE_SET_QUOTA

Version: TypeAlias = tuple[int, int, int]

FIRST_RELEASE: Final[Version] = (0, 1, 0)

SINCE: Final[dict[int, Version]] = {
    # 0.1.0: data, leases, sessions, members, alarms, pools, users and roles.
    **dict.fromkeys((*range(1, 14), *range(16, 28), *range(32, 42), 48), FIRST_RELEASE),
    # 0.2.0: pools with machines.
    **dict.fromkeys((POOL_SET_MACHINES, POOL_ASK), (0, 2, 0)),
    **dict.fromkeys((POOL_CONFIGURE, POOL_ASK_EXTENDED), (0, 3, 2)),
    TAKE: (0, 3, 0),
    RESERVED: (0, 3, 1),
    ROLE_SET_QUOTA: (0, 3, 2),
    LIMITS_SET: (0, 3, 2),
}

FIRST_FORMAT: Final = 1
TEAMS_FORMAT: Final = 2
"""Since 0.3.2: limits can change, roles have quotas, and pools separate their tenants."""
BCRYPT_FORMAT: Final = 3
"""Since 0.3.3: a password may be a bcrypt hash. Only a restore of etcd's users gives a store this format."""
NEWEST_FORMAT: Final = BCRYPT_FORMAT

_NUMBERS: Final = re.compile(r"(\d+)(?:\.(\d+))?(?:\.(\d+))?")


def read_version(text: str) -> Version | None:
    """The version that a member published; None if it has published none.

    An invalid text counts as older than all versions.
    """
    if not text:
        return None
    found = _NUMBERS.match(text)
    return (0, 0, 0) if found is None else (int(found[1]), int(found[2] or 0), int(found[3] or 0))


def show_version(version: Version) -> str:
    return ".".join(map(str, version))


assert SINCE.keys() == CLIENT_WRITES | SYSTEM_WRITES, "every write has a version, and nothing else"
