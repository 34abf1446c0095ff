# generate-blocking: rewrite blocking/verbs_combined.py
"""Joins the verbs of all subjects in one class."""

from raftkv.client.verbs.cluster import AsyncClusterVerbs
from raftkv.client.verbs.leases import AsyncLeaseVerbs
from raftkv.client.verbs.reads import AsyncReadVerbs
from raftkv.client.verbs.users import AsyncUserVerbs
from raftkv.client.verbs.watches import AsyncWatchVerbs


class AsyncVerbs(AsyncReadVerbs, AsyncWatchVerbs, AsyncLeaseVerbs, AsyncClusterVerbs, AsyncUserVerbs):
    """All verbs of the asyncio client. An engine carries their commands to the cluster.

    The verbs that write are not among the bases, because other subjects use them and inherit them already.
    """
