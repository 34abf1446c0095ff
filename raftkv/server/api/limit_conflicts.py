"""Where a member's configuration disagrees with the limits of its cluster: for its log and for `raftkv doctor`."""

from typing import Collection

from raftkv.common.limits import Limits, show_limit
from raftkv.wire.settings import NAMES

_HOLD_A_REQUEST = ("pending_writes_bytes_max", "http2_partial_bytes_max", "http2_partial_bytes_total_max")


def limit_conflicts(own: Limits, given: Collection[str], in_force: Limits) -> list[tuple[str, str]]:
    """The conflicts, each as a description and a remedy. `given` names the limits that the configuration sets."""
    found = []
    if differing := [name for name in NAMES if name in given and getattr(own, name) != getattr(in_force, name)]:
        wanted, actual = (
            " ".join(show_limit(name, getattr(limits, name)) for name in differing) for limits in (own, in_force)
        )
        text = f"is configured with {wanted}, which has no effect: the cluster has {actual}"
        found.append((text, f"run `raftkv limits set {wanted}`, or remove that from the member's configuration"))
    if in_force.request_bytes_max > own.request_bytes_max:
        request = show_limit("request_bytes_max", in_force.request_bytes_max)
        for name in _HOLD_A_REQUEST:
            if getattr(own, name) <= in_force.request_bytes_max:
                buffer = show_limit(name, getattr(own, name))
                text = f"refuses the largest requests: it has {buffer}, and the cluster has {request}"
                found.append((text, f"raise {name} in the member's configuration, or its memory limit"))
    return found
