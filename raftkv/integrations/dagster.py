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
    """A pool of raftkv, by its `name`.

    The other fields are defaults for `acquire`, which a run's configuration can set.
    """

    name: str
    tenant: str = ""
    priority_class: str = ""
    weight: int = 0

    _made: WeakSet[PoolBlocks] = PrivateAttr(default_factory=WeakSet)

    def acquire(self, demand: Mapping[str, int], **options: Any) -> PoolBlocks:
        """`with gpu.acquire({"gpu": 2}) as grant:`, or `async with`, waits for a grant and holds it during the block.

        The options, the grant and the errors are those of `Pool.acquire`. The log of the step says why it waits.
        """
        defaults = {"tenant": self.tenant, "priority_class": self.priority_class, "weight": self.weight}
        blocks = PoolBlocks(self.name, demand, defaults | options, _owner_and_log)
        self._made.add(blocks)
        return blocks

    def teardown_after_execution(self, context: Any) -> None:
        """Dagster does not close the generator of a step whose output it has refused, so its block would never end."""
        for blocks in list(self._made):
            blocks._abandon()


def _owner_and_log() -> tuple[list[str], Log]:
    try:
        step = OpExecutionContext.get()
    except DagsterInvariantViolationError:  # in a sensor, for example
        return ["dagster"], get_dagster_logger().info
    return ["dagster", step.op.name, step.run_id[:8]], step.log.info
