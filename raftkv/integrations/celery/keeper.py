"""Renews the leases of consumers from a helper process, even while a task holds the GIL or blocks gevent.

The client's option `lease_process` does not fit, for two reasons. Senders and the children of a pool share the client,
and need no helper process. And with that option a lease counts as lost after an outage, although no lease expires while
the cluster has no leader.
"""

from functools import cache
from typing import TYPE_CHECKING

from kombu.log import get_logger

from raftkv.client.process import fork
from raftkv.client.threads.lease_keepalive import LeaseRenewer
from raftkv.client.threads.lease_process import LeaseProcess
from raftkv.errors import ConfigError

if TYPE_CHECKING:
    from raftkv import Client

logger = get_logger(__name__)


def lease_process_of(client: "Client") -> LeaseProcess | None:
    """Return the helper process that all connections of this process share, or None if none can be started."""
    return _lease_process(client, fork.generation())


@cache
def _lease_process(client: "Client", generation: int) -> LeaseProcess | None:
    renewer = client._kv_engine.lease_renewer()
    if not isinstance(renewer, LeaseRenewer):
        return None  # a cluster in memory
    try:
        return LeaseProcess(renewer.new_dispatcher, client._options.timeout_s)
    except ConfigError as error:
        logger.info("lease_ttl has to be longer than a task keeps the GIL or blocks gevent: %s", error)
        return None
