"""How long the store of an init method is kept if its URL has no `ttl`.

Ranks that keep the GIL or are suspended renew no lease, so the store's TTL exceeds the timeout of their group. A job
that crashes repeatedly would then accumulate stores. So each store is registered below `rdzv/RUN/stores/SERIES/`, and a
new start deletes the stores of its series that are no longer renewed. This module does not need torch.
"""

from contextlib import suppress
from typing import Final

from raftkv.api.threads_client import Client
from raftkv.errors import LeaseNotFound, PermissionDenied
from raftkv.rendezvous.round import PREFIX, round_prefix, shared_lease_id

PAUSE_S_MIN: Final = 1_800.0  # a short timeout does not limit a pause that all ranks make together
PAUSE_S_MAX: Final = 7 * 86_400.0  # for timeouts that stand for "never"
CHECKED_MAX: Final = 8  # the most stores that one start checks, because all ranks wait meanwhile


def begin_lasting_store(
    kv: Client, run_id: str, name: str, round_: int, *, series: str, timeout_s: float, idle_s: float
) -> None:
    """Start the store `name`, and delete those of the series that were not renewed for `idle_s`. Raises RaftKVError."""
    registry = PREFIX + f"{run_id}/stores/{series}/".encode()
    for entry in sorted(kv.get_prefix(registry), key=lambda entry: entry.create_revision)[:CHECKED_MAX]:
        if entry.lease != shared_lease_id(entry.value):
            continue  # the key belongs to another program
        with suppress(LeaseNotFound, PermissionDenied):
            lease = kv.lease_ttl(entry.lease)
            if lease.ttl - lease.remaining > idle_s:
                kv.lease_revoke(entry.lease)
    prefix = round_prefix(name, round_)
    # The lease keeps the TTL of its grant, whichever TTL the ranks ask for later.
    with kv.rendezvous(name, round_, ttl=min(max(timeout_s, PAUSE_S_MIN), PAUSE_S_MAX) + idle_s):
        kv.put(registry + name.encode(), prefix, lease=shared_lease_id(prefix))
