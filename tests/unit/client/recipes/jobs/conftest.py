"""In this folder, `worker` makes workers of the queue "jobs" on the cluster in memory."""

from tests.contract.recipes.jobs.workers import worker  # noqa: F401 (fixtures)
