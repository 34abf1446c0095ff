"""A pool as a resource of Dagster."""

from typing import Any, Mapping
from weakref import WeakSet

from raftkv.errors import MissingExtra
from raftkv.integrations.waiting import Log, PoolBlocks

try:
    from dagster import ConfigurableResource, DagsterInvariantViolationError, OpExecutionContext, get_dagster_logger
    from pydantic import PrivateAttr
except ImportError as error:
    raise MissingExtra(f"this needs Dagster ({error}): pip install '.[dagster]' in raftkv's clone") from None


class PoolResource(ConfigurableResource):
    """A raftkv pool as a Dagster resource.

    The fields other than `name` are defaults for `acquire`. A run's configuration can set them.

    Attributes:
        name: The name of the pool.
        tenant: The tenant of the requests, as in `Pool.acquire`.
        priority_class: The priority class of the requests, as in `Pool.acquire`.
        weight: The points that are added to the weight of each request.

    Examples:
        ```python
        @asset
        def model(gpu: PoolResource):
            with gpu.acquire({"gpu": 2}) as grant:
                train(grant.machine)


        defs = Definitions(assets=[model], resources={"gpu": PoolResource(name="gpu")})
        ```
    """

    name: str
    tenant: str = ""
    priority_class: str = ""
    weight: int = 0

    _made: WeakSet[PoolBlocks] = PrivateAttr(default_factory=WeakSet)

    def acquire(self, demand: Mapping[str, int], **options: Any) -> PoolBlocks:
        """Make a context manager that waits for a grant, and holds it during a `with` or `async with` block.

        The log of the step says why it waits. The block raises the errors of `Pool.acquire`.

        Args:
            demand: The amount of each resource, such as `{"gpu": 2}`.
            **options: Further arguments of `Pool.acquire`. They override the fields of this resource.

        Returns:
            The context manager, which gives the grant to its block.
        """
        defaults = {"tenant": self.tenant, "priority_class": self.priority_class, "weight": self.weight}
        blocks = PoolBlocks(self.name, demand, defaults | options, _owner_and_log)
        self._made.add(blocks)
        return blocks

    def teardown_after_execution(self, context: Any) -> None:
        """Release the grants of `with` blocks that are still open. Dagster calls this.

        Dagster does not close the generator of a step whose output it has refused, so such a block would never exit.
        Under the in-process executor, it calls this only when the run finishes.
        """
        for blocks in list(self._made):
            blocks._abandon()


def _owner_and_log() -> tuple[list[str], Log]:
    try:
        step = OpExecutionContext.get()
    except DagsterInvariantViolationError:  # in a sensor, for example
        return ["dagster"], get_dagster_logger().info
    return ["dagster", step.op.name, step.run_id[:8]], step.log.info
