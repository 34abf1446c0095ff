"""A loop that retries every refusal ends when another cluster has replaced its own, and only then."""

import pytest

from raftkv.client.recipes.base.outages import raise_if_replaced
from raftkv.client.sansio.retry import REPLACED
from raftkv.errors import ClusterMismatch, PermissionDenied, Unreachable

FINAL = ClusterMismatch(details={REPLACED: True})


class Pinged:
    def __init__(self, *errors):
        self.errors = list(errors)

    async def ping(self, timeout):
        if error := self.errors.pop(0):
            raise error


async def test_cluster_mismatch_is_raised_if_all_calls_reach_the_other_cluster():
    with pytest.raises(ClusterMismatch):
        await raise_if_replaced(Pinged(FINAL, FINAL, FINAL), FINAL)


@pytest.mark.parametrize(
    ("error", "answers"),
    [(FINAL, [FINAL, FINAL, None]), (FINAL, [Unreachable()]), (FINAL, [ClusterMismatch()]), (PermissionDenied(), [])],
    ids=["a stray member behind a balancer", "an outage", "a stray endpoint in an outage", "a refusal"],
)
async def test_cluster_mismatch_is_not_raised_without_proof_of_a_replacement(error, answers):
    kv = Pinged(*answers)
    await raise_if_replaced(kv, error)
    assert not kv.errors
