"""The blocking twin of pool.py, generated from it by `make blocking-client`: do not edit."""

from typing import TYPE_CHECKING, Any, Mapping, Sequence, cast

from raftkv.client.requests import LiveLease
from raftkv.recipes.claims import Hold
from raftkv.recipes.client_protocol import Blocking, run
from raftkv.recipes.pool import Amounts, AsyncGrant, AsyncPool, PoolInfo, PoolMachine, PoolRequest
from raftkv.recipes.queue_entry import TTL_S
from raftkv.units import Revision

if TYPE_CHECKING:
    import threading


class Grant(Hold):
    """A granted request.

    It lasts until `release`, the end of its `with` block, the end of its lease, or until the cluster ends it.
    """

    _async: AsyncGrant

    @property
    def id(self) -> str:
        """The id of the request."""
        return self._async.id

    @property
    def machines(self) -> dict[str, str]:
        """The machine of each pool that has machines, by pool."""
        return self._async.machines

    @property
    def machine(self) -> str:
        """The machine of the pool that was asked; empty if it has none."""
        return self._async.machine

    @property
    def preempted(self) -> "threading.Event":
        """An event, set when the grant has reached its `max_run`: the cluster ends it after the pool's `grace`.

        Also set when it is lost.
        """
        return cast("threading.Event", self._async.preempted)

    @property
    def ending(self) -> "threading.Event":
        """The older name of `preempted`."""
        return cast("threading.Event", self._async.ending)

    @property
    def ends_in(self) -> float | None:
        """Seconds until the cluster ends the grant; None until `preempted` is set."""
        return self._async.ends_in

    @property
    def key(self) -> bytes:
        """The key that represents the grant: the grant is lost when it is deleted."""
        return self._async.key

    def release(self) -> None:
        """Release the grant. Raises NotHeld the second time, and LockLost when it was lost before."""
        run(self._async.release())

    def __enter__(self) -> "Grant":
        run(self._async.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        run(self._async.__aexit__(kind, error, trace))


class Pool(Blocking):
    """A pool of counted resources, such as machines, memory or licences; made by `kv.pool(name)`."""

    _recipe = AsyncPool
    _async: AsyncPool

    def create(
        self,
        capacity: Amounts | None = None,
        *,
        machines: Mapping[str, Amounts] | None = None,
        threshold: int | None = None,
        age_weight: int | None = None,
        staleness_weight: int | None = None,
        classes: Mapping[str, int] | None = None,
        quotas: Mapping[str, Amounts] | None = None,
        backfill: bool | None = None,
        max_wait: float | None = None,
        max_run: float | None = None,
        grace: float | None = None,
    ) -> None:
        """Create the pool with so much `capacity` of each resource, or with `machines` that have their own capacity.

        A request gets one of the machines. docs/recipes.md explains the settings.
        Weights are points; `age_weight` and `staleness_weight` are points per hour. `max_wait`, `max_run` and `grace`
        are seconds, and a limit of 0 is none. Raises PoolExists or InvalidRequest.
        """
        run(
            self._async.create(
                capacity,
                machines=machines,
                threshold=threshold,
                age_weight=age_weight,
                staleness_weight=staleness_weight,
                classes=classes,
                quotas=quotas,
                backfill=backfill,
                max_wait=max_wait,
                max_run=max_run,
                grace=grace,
            )
        )

    def set(self, **settings: Any) -> None:
        """Change settings of `create`, also while the pool is used.

        `machines` are added or changed, and removed if they are None; the others stay. No grant ends because its
        machine was removed, or because of a smaller capacity. Raises PoolNotFound, InvalidRequest, or PoolBusy when a
        pool with grants is to get its first machines.
        """
        run(self._async.set(**settings))

    def delete(self) -> None:
        """Delete the pool. Raises PoolNotFound, or PoolBusy while it has grants or waiting requests."""
        run(self._async.delete())

    def info(self) -> PoolInfo:
        """The capacity, the current use and the settings. Raises PoolNotFound."""
        return run(self._async.info())

    def machines(self) -> list[PoolMachine]:
        """The machines with their use, by name. Empty for a pool without machines. Raises PoolNotFound."""
        return run(self._async.machines())

    def queue(self) -> list[PoolRequest]:
        """The granted requests, then the waiting ones in order. Raises PoolNotFound."""
        return run(self._async.queue())

    def explain(self, request_id: str) -> PoolRequest:
        """The state of a request, and why it waits. Raises PoolRequestNotFound."""
        return run(self._async.explain(request_id))

    why = explain
    """The older name of `explain`."""

    def acquire(
        self,
        demand: Amounts,
        *,
        also: Mapping[str, Amounts] | None = None,
        avoid: Sequence[str] = (),
        tenant: str = "",
        priority_class: str = "",
        weight: int = 0,
        staleness: float = 0.0,
        max_wait: float = 0.0,
        max_run: float = 0.0,
        timeout: float | None = None,
        ttl: float = TTL_S,
        lease: LiveLease | None = None,
        request_id: str = "",
        klass: str = "",
    ) -> Grant:
        """Wait for `demand` of this pool, and of other pools (`also`), all granted at once.

        It waits for `timeout` seconds at most (None: no limit; 0: only if it is free now). The request's weight is
        the sum of `weight`, the points of its `priority_class`, and the points for its age and its `staleness`
        (seconds since the data was last processed). `max_wait` and `max_run` (seconds) can only shorten the pool's
        limits. `avoid`: machines that it gets only if no other one is large enough. `ttl`: seconds until the grant ends
        when this process fails. `klass` is the older name of `priority_class`.

        A repeated call with the same `lease` and `request_id` is the same request, from now on with the new weight,
        limits and `avoid`; so another process can take over a grant. The default id is random. All pools share the ids.

        Raises NotAcquired when `timeout` or `max_wait` is over, DemandTooLarge, PoolNotFound, PoolRequestExists or
        InvalidRequest.
        """
        return Grant(
            run(
                self._async.acquire(
                    demand,
                    also=also,
                    avoid=avoid,
                    tenant=tenant,
                    priority_class=priority_class,
                    weight=weight,
                    staleness=staleness,
                    max_wait=max_wait,
                    max_run=max_run,
                    timeout=timeout,
                    ttl=ttl,
                    lease=lease,
                    request_id=request_id,
                    klass=klass,
                )
            ),
            self._kv,
        )

    def release(self, request_id: str, token: Revision = 0) -> None:
        """Release the grant of any client by its id and token, or withdraw a waiting request (token 0).

        Raises PoolRequestNotFound, or FencingTokenStale when the grant has another token.
        """
        run(self._async.release(request_id, token))
