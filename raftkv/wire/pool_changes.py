"""How the changes of POOL_CONFIGURE are merged into the settings of a pool.

Members merge them when they apply the command. While any member is too old to know it, the client merges them instead.
"""

from typing import Any, Final, Mapping

from raftkv.errors import InvalidRequest
from raftkv.wire.pools import check_configured

_ENTRIES: Final = {
    "capacity": "resource",
    "classes": "class",
    "quotas": "quota of tenant",
    "tenant_weights": "weight of tenant",
    "machines": "machine",
}


def changed_settings(
    pool: str, current: Mapping[str, Any], changes: Mapping[str, Any], *, replace: bool
) -> dict[str, Any]:
    """The new value of each setting in the validated `changes`. Raises InvalidRequest.

    Maps are merged entry by entry, and None removes an entry. An empty map removes all entries. With `replace`, a map
    replaces the old one, except that machines that `changes` does not mention are kept.
    """
    if "capacity" in changes and current.get("machines"):
        raise InvalidRequest(f"the capacity of pool {pool!r} is that of its machines: change those")
    found = dict(changes)
    for name, what in _ENTRIES.items():
        if changes.get(name):
            old = current.get(name, {})
            if replace:
                named = changes[name]
                is_machines = name == "machines"
                old = {
                    entry: value
                    for entry, value in old.items()
                    if (named[entry] is None if entry in named else is_machines)
                }
            found[name] = _merged(old, changes[name], f"pool {pool!r}", what)
    check_configured(found)
    return found


def _merged(old: Mapping[str, Any], changes: Mapping[str, Any], owner: str, what: str) -> dict[str, Any]:
    merged = dict(old)
    for name, value in changes.items():
        if type(value) is dict:
            merged[name] = _merged(old.get(name, {}), value, f"{what} {name!r} in {owner}", "resource")
        elif value is not None:
            merged[name] = value
        elif merged.pop(name, None) is None:
            raise InvalidRequest(f"{owner} has no {what} {name!r} that could be removed: nothing was changed")
    return merged
