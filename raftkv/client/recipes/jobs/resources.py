"""What workers have and jobs ask for: names with a number, of which a worker must have at least as much, or with a
text.

The index of queued jobs has no room for resources: its value is the number of workers, which clients of version 0.1
read. So jobs with resources have a number of workers above DEMAND. Those clients never find so many, and leave the job
to others. What is above DEMAND tells jobs with different resources apart, so that a worker reads one job of each kind
to know them all.
"""

import json
from typing import Any, Final, Mapping

from raftkv.errors import InvalidRequest

DEMAND: Final = 10**9
NO_RESOURCES: Final = 1
"""The demand of a job that asks for no resources, but for a worker that knows its options."""


def checked_resources(resources: Mapping[str, object] | None) -> dict[str, Any]:
    """Raises InvalidRequest."""
    found = dict(resources or {})
    for name, amount in found.items():
        is_number = isinstance(amount, (int, float)) and not isinstance(amount, bool) and 0 <= amount < float("inf")
        if not isinstance(name, str) or not name or not (is_number or isinstance(amount, str)):
            raise InvalidRequest(
                f"resources must be names with numbers of 0 or more, or with texts, not {name!r}: {amount!r}"
            )
    return found


def has_all(worker: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    """Whether a worker with these resources can do a job that wants those."""
    for name, amount in wanted.items():
        own = worker.get(name, 0 if not isinstance(amount, str) else None)
        if isinstance(own, str) != isinstance(amount, str):
            return False
        if own != amount if isinstance(amount, str) else own < amount:
            return False
    return True


def demand(resources: Mapping[str, Any], *, needs_new_worker: bool) -> int:
    """A number for jobs with the same resources. 0: any worker can do it."""
    if not resources:
        return NO_RESOURCES if needs_new_worker else 0
    from hashlib import blake2b

    text = json.dumps(resources, sort_keys=True).encode()
    return int.from_bytes(blake2b(text, digest_size=6).digest()) + NO_RESOURCES + 1
