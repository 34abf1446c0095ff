"""Whose job it is: the tenant for which a job counts in placement, quotas, usage and the console.

1. The tenant that the job names.
2. Otherwise the tenant that the pool chooses for the job's submitter, such as a role that has a quota.
3. Otherwise, without a pool or before the pool has been asked, the submitter.

Only the pool knows the roles of all users. The placer learns its choice from the requests, and the start of an attempt
records it in the job's history. `Job.owner` leaves out 2, so that it never changes.
"""

from typing import Any, Final, Iterable, Mapping

from raftkv.jobs.model.job import RUNNING, Job
from raftkv.wire.pool_tenants import default_tenant, listed_tenants

CHOSEN_TENANT: Final = "tenant"
"""The field of a history entry with the tenant of the attempt's grant. It is left out if that is the job's owner."""


def tenant_from(named: str, chosen: str, submitter: str) -> str:
    """The rule above. Each argument may be empty."""
    return named or chosen or submitter


def tenant_of(job: Job) -> str:
    """The tenant of a stored job, with the pool's choice for its latest attempt. Empty if it has none."""
    chosen = next((entry.get(CHOSEN_TENANT) for entry in reversed(job.history) if entry.get("state") == RUNNING), "")
    return tenant_from(job.tenant, chosen if isinstance(chosen, str) else "", job.submitter)


def chosen_field(job: Job, chosen: str) -> dict[str, str]:
    """What the history entry of a start records of the tenant that the pool has chosen."""
    return {} if chosen in ("", job.owner) else {CHOSEN_TENANT: chosen}


def expected_tenant(named: str, submitter: str, roles: Iterable[str], settings: Mapping[str, Any]) -> str:
    """The tenant that a job will have in a pool with these settings, for a caller that knows the submitter's roles."""
    weights, share = settings.get("tenant_weights", {}), settings.get("share", False)
    listed = listed_tenants([submitter, *roles], settings["quotas"], weights, share)
    return tenant_from(named, default_tenant(submitter, listed), submitter)
