"""A pool as a resource of Dagster."""

from contextlib import AbstractContextManager
from typing import Any, Mapping

import raftkv
from raftkv.errors import MissingExtra
from raftkv.integrations.waiting import hold

try:
    from dagster import ConfigurableResource, DagsterInvariantViolationError, OpExecutionContext, get_dagster_logger
except ImportError as error:
    raise MissingExtra(f"this needs Dagster ({error}): pip install 'raftkv[dagster]'") from None


class PoolResource(ConfigurableResource):
    """A pool of raftkv, by its `name`.

    The other fields are defaults for `acquire`, which a run's configuration can set.
    """

    name: str
    tenant: str = ""
    priority_class: str = ""
    weight: int = 0

    def acquire(self, demand: Mapping[str, int], **options: Any) -> AbstractContextManager[raftkv.Grant]:
        """`with gpu.acquire({"gpu": 2}) as grant:` waits for the grant, and holds it during the block.

        The options, the grant and the errors are those of `Pool.acquire`. The log of the step says why it waits.
        """
        defaults = {"tenant": self.tenant, "priority_class": self.priority_class, "weight": self.weight}
        try:
            step = OpExecutionContext.get()
        except DagsterInvariantViolationError:  # in a sensor, for example
            owner, log = ["dagster"], get_dagster_logger().info
        else:
            owner, log = ["dagster", step.op.name, step.run_id[:8]], step.log.info
        return hold(self.name, demand, defaults | options, owner, log)
