"""Keeps a restored or recovered member from serving beside another cluster with the same name.

A restore or a recovery makes a cluster of one member, which has no peers that could reveal a mistake. If the operator
does it on each machine, or restarts old members, clients would spread their writes over several clusters. So while such
a member is the only voter, it probes the client addresses that it knows for another cluster.

It probes once before its first election, when its own client port already answers. So if two members start at the same
time, at least one finds the other.
"""

import asyncio
from itertools import compress
from pathlib import Path
from typing import Callable, Sequence

from raftkv.server.config.config import DaemonConfig
from raftkv.server.member.joining import SEARCH_AGAIN_SECONDS, is_second_cluster, probe
from raftkv.server.storage.member_file import load_former_addresses
from raftkv.wire.commands import OK
from raftkv.wire.protocol import SECOND_CLUSTER


def known_addresses(config: DaemonConfig, directory: Path) -> list[str]:
    """The addresses at which the clients of this member expect other members of its cluster."""
    former = load_former_addresses(directory)
    # A member restored at a new address, for example to test a backup, gets no clients of the original cluster. So it
    # does not probe that cluster's addresses.
    known = [*config.join, *(former if config.advertise in former else ())]
    return [address for address in dict.fromkeys(known) if address not in (config.advertise, *config.listen)]


async def find_second_cluster(
    config: DaemonConfig,
    addresses: Sequence[str],
    cluster_id: int,
    *,
    on_none_found: Callable[[], None],
    is_only_voter: Callable[[], bool],
) -> str:
    """Probe the addresses until another cluster is found, and return why this member must not serve.

    Returns "" once there is another voter, or if there is no address. `on_none_found` is called after each round that
    finds nothing. This member may serve from the first such call on.
    """
    is_serving = False

    async def is_of_other_cluster(address: str) -> bool:
        if (answer := await probe(address, config)) is None:
            return False
        if answer[0] != OK:
            return not is_serving and is_second_cluster(answer)
        # Once this member serves clients, it stops serving only if the other cluster has a leader. A probed member
        # without a leader is still starting, and will stop itself when its own probe finds this member.
        hello = answer[1]
        return hello.get("cluster_id", 0) not in (0, cluster_id) and (not is_serving or bool(hello.get("leader")))

    while addresses:
        found = list(compress(addresses, await asyncio.gather(*map(is_of_other_cluster, addresses))))
        if not is_only_voter():
            break
        if found:
            return (
                f"{SECOND_CLUSTER} at {', '.join(found)}. Only one may serve: choose the one with the data that you "
                "want, stop the members of the others, and move their data directories aside. Restart the chosen one "
                "if it does not serve, then start the others: they join it (docs/troubleshooting.md)"
            )
        is_serving = True
        on_none_found()
        await asyncio.sleep(SEARCH_AGAIN_SECONDS)
    return ""
