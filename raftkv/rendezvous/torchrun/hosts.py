"""Which host runs which rank of a round. torch's agents note that in their store when they assign the ranks."""

import json
from contextlib import suppress
from typing import Final

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import pages
from raftkv.errors import PermissionDenied
from raftkv.rendezvous.round import round_prefix
from raftkv.rendezvous.torchrun.node import address_of
from raftkv.rendezvous.torchrun.records import AGENTS_STORE, Run, RunKeys

_ASSIGNED_RANKS: Final = b"k/torchelastic/assigned_ranks/"
"""Followed by the rank of a node. The value is a list that begins with the node's first rank and the world size."""


async def read_hosts(kv: ClientOperations, run_id: str, run: Run) -> dict[range, str]:
    """Return the address of each node by its ranks. Raises RaftKVError.

    The result is empty if that is unknown, as with TORCH_ELASTIC_WORKER_IDENTICAL=1.
    """
    prefix = round_prefix(RunKeys(run_id).stores(run), AGENTS_STORE) + _ASSIGNED_RANKS
    with suppress(PermissionDenied, ValueError, TypeError, LookupError):  # another version of torch may differ
        values = {key.key: key.value async for part in pages(kv, prefix) for key in part}
        assigned = [json.loads(values[prefix + b"%d" % node]) for node in range(len(run.names))]
        bounds = [*(one[0] for one in assigned), assigned[0][1]]
        return {range(bounds[node], bounds[node + 1]): address_of(name) for node, name in enumerate(run.names)}
    return {}
