"""The recipes on an etcd cluster: their own tests, word for word, with a client that was given etcd://.

The same recipe has to behave the same, so no test is repeated here: the tests of the five files run against one member
of etcd 3.5.1, and those in which leaders die against three. Those on one member run again with reads of keys that
lack the leases, as on etcd 3.7. `make test-all` runs those that are IN_CI.
"""

from functools import partial
from types import FunctionType, ModuleType
from typing import Any

import pytest

from raftkv_jepsen.machines.etcd_program import binary
from tests.contract.processes import (
    held,
    test_held_signals,
    test_lock_command,
    test_recipes,
    test_recipes_jobs,
    test_recipes_lock,
)
from tests.support.etcd import OverEtcd, OverStrictEtcd

from . import test_recipes_rendezvous

pytestmark = [pytest.mark.integration, pytest.mark.skipif(binary() is None, reason="etcd is not installed")]

IN_CI = {
    "test_an_election_from_campaign_to_succession",
    "test_a_queue_in_order_and_by_priority",
    "test_readers_share_and_writers_do_not",
    "test_reentrance_and_misuse",
    "test_asyncio_and_cancellation",
    "test_a_semaphore_by_weight_and_priority",
    "test_a_job_from_submit_to_success",
    "test_values",
    "test_queues",
    "test_compare_set",
}
NEEDS_RAFTKV = {"test_names_in_the_cluster_are_listed_and_offered"}  # by the console of a member
# These send thousands of requests at once, which is more than a relay in Python can pass on in time.
TOO_MUCH_FOR_THE_RELAY = {"test_hundreds_of_rivals_all_get_the_lock", "test_as_many_keys_as_a_large_job_has"}
store = test_recipes_rendezvous.store
thing, training = held.thing, held.training


@pytest.fixture(scope="module", params=[partial(OverEtcd, 1), OverStrictEtcd], ids=["etcd", "strict etcd"])
def one_etcd(request):
    with request.param() as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def healthy(request, one_etcd):
    """For the tests that break nothing; each uses keys of its own."""
    if isinstance(one_etcd, OverStrictEtcd) and request.node.originalname in TOO_MUCH_FOR_THE_RELAY:
        pytest.skip("it runs only on etcd itself")
    return one_etcd


@pytest.fixture
def real_cluster():
    """Replaces the common fixture, so that the imported tests get three members of etcd."""
    with OverEtcd(3) as cluster:
        cluster.start()
        yield cluster
        print(cluster.report())  # part of a failure's report


@pytest.mark.long
@pytest.mark.parametrize("row", test_held_signals.PLAIN_LOCK, ids=str)
def test_a_signal(row, thing, training, start, kv, tmp_path):
    test_held_signals.test_a_signal(row, thing, training, start, kv, tmp_path)


def again(test: Any) -> Any:
    """The same test with marks of its own."""
    copy = FunctionType(test.__code__, test.__globals__, test.__name__, test.__defaults__, test.__closure__)
    copy.__dict__.update(test.__dict__)
    copy.__annotations__, copy.__module__, copy.__doc__ = test.__annotations__, __name__, test.__doc__
    marks = [mark for mark in getattr(test, "pytestmark", []) if mark.name not in ("long", "crowd")]
    copy.pytestmark = marks if test.__name__ in IN_CI else [*marks, pytest.mark.long]
    return copy


def on_etcd(module: ModuleType) -> type:
    """A class with the tests of that module."""
    names = [name for name in vars(module) if name.startswith("test_") and name not in NEEDS_RAFTKV]
    return type(module.__name__, (), {name: staticmethod(again(getattr(module, name))) for name in names})


TestRecipes = on_etcd(test_recipes)
TestLocks = on_etcd(test_recipes_lock)
TestLockCommand = on_etcd(test_lock_command)
TestJobs = on_etcd(test_recipes_jobs)
TestRendezvous = on_etcd(test_recipes_rendezvous)
