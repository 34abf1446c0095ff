# generate-blocking: rewrite blocking/verbs_leases.py
"""The verbs that grant, renew, read and revoke leases."""

from typing import TYPE_CHECKING, Awaitable

from raftkv.client.results import GrantedLease, LeaseInfo, granted_lease, lease_info, renewed_ttl
from raftkv.client.sansio import requests
from raftkv.client.sansio.requests import LeaseId, as_lease_id
from raftkv.client.sansio.retry import LEADER_READ
from raftkv.client.verbs.base import AsyncVerbsBase
from raftkv.common.guesses import advises_on_arguments
from raftkv.wire.commands import Answer, Command
from raftkv.wire.layouts import LeasesAnswer, NumberAnswer, view

if TYPE_CHECKING:
    from datetime import timedelta

    from raftkv.client.kept_lease import AsyncKeptLease


class AsyncLeaseVerbs(AsyncVerbsBase):
    """Leases."""

    @advises_on_arguments
    def lease(self, ttl: "float | timedelta", *, timeout: float | None = None, shared_id: int = 0) -> "AsyncKeptLease":
        """Make a lease that is kept alive for as long as its `with` block runs.

        The lease is granted on entry, renewed in the background, and revoked on exit, which deletes its keys. Entering
        raises the errors of `lease_grant`. An outage does not interrupt the block: check `lease.lost`, which is set
        when the lease has or may have expired, or `lease.valid_for`.

        Args:
            ttl: Seconds after the last renewal at which the lease expires, for example if this process fails.
            timeout: The deadline of the grant in seconds. None uses the client's timeout.
            shared_id: The id of a lease that several clients keep alive together. The first client grants it, none
                revokes it, and it expires `ttl` seconds after the last renewal by any of them. 0 makes a lease for
                this client alone.

        Returns:
            The lease, which is a context manager. Nothing is sent to the cluster until it is entered.

        Examples:
            >>> async with kv.lease(10) as lease:
            ...     result = await kv.put("worker/7", "alive", lease=lease)
            ...     await kv.get("worker/7")
            b'alive'
            >>> await kv.count("worker/")
            0
        """
        from raftkv.client.kept_lease import AsyncKeptLease

        ttl = requests.as_seconds(ttl)
        requests.check_number(ttl, "ttl")
        timeout = requests.as_timeout(timeout)
        return AsyncKeptLease(self, self._kv_engine.lease_renewer, ttl, timeout, shared_id)

    async def lease_grant(
        self, ttl: "float | timedelta", *, lease_id: int = 0, timeout: float | None = None
    ) -> GrantedLease:
        """Grant a lease that you renew yourself. When it expires, its keys are deleted.

        Renew it with `lease_keep_alive_once`, or use `lease` instead, which renews in the background.

        Args:
            ttl: Seconds until the lease expires unless it is renewed. A TTL below the cluster's minimum, 2 seconds by
                default, is raised to that minimum.
            lease_id: The id for the lease. 0 lets the cluster choose.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The id of the lease, and the TTL that was granted.

        Raises:
            LeaseExists: A lease with this id already exists.
            TooManyLeases: The cluster, the user or one of its roles has reached its limit of leases.
            LeaseTtlTooLarge: `ttl` is above 9,000,000,000 seconds.
            InvalidRequest: `ttl` is 0 or less.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return granted_lease(await self._write(requests.lease_grant(requests.as_seconds(ttl), lease_id), timeout))

    async def lease_revoke(self, lease_id: LeaseId, *, timeout: float | None = None) -> int:
        """Revoke a lease and delete all of its keys, at one revision.

        Args:
            lease_id: The lease or its id.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The number of deleted keys.

        Raises:
            LeaseNotFound: The lease does not exist, or has expired.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return view(NumberAnswer, await self._write(requests.lease_revoke(lease_id), timeout)).number

    async def lease_keep_alive_once(self, lease_id: LeaseId, *, timeout: float | None = None) -> float:
        """Renew a lease once.

        Args:
            lease_id: The lease or its id.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The TTL in seconds. To be safe, count it from the moment before this call.

        Raises:
            LeaseNotFound: The lease does not exist, or has expired.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return renewed_ttl(await self._ask_leader(requests.keep_alive([lease_id]), timeout), as_lease_id(lease_id))

    async def lease_ttl(self, lease_id: LeaseId, *, keys: bool = False, timeout: float | None = None) -> LeaseInfo:
        """Ask the leader how much time a lease has left.

        Args:
            lease_id: The lease or its id.
            keys: Also list the keys that are attached to the lease.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The remaining time and the TTL in seconds, and the attached keys if `keys` is set.

        Raises:
            LeaseNotFound: The lease does not exist, or has expired.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return lease_info(await self._ask_leader(requests.lease_ttl(lease_id, keys), timeout), as_lease_id(lease_id))

    async def leases(self, *, timeout: float | None = None) -> list[int]:
        """List the leases of the cluster.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The ids of all leases, in ascending order.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return sorted(view(LeasesAnswer, await self._read(requests.leases(), False, timeout)).leases)

    def _ask_leader(self, command: Command, timeout: float | None) -> Awaitable[Answer]:
        return self._submit(command, LEADER_READ, timeout)
