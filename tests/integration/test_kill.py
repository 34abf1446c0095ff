"""kill -9, of one and of all: nothing acknowledged is lost, nothing is applied twice."""

import time

import pytest

from tests.support.processes.ledger import ACKNOWLEDGED, REFUSED, UNKNOWN, check_everywhere
from tests.support.processes.terms import LONG_ELECTION_TIMEOUT
from tests.support.processes.workload import LibraryWorkload, RawWorkload, gap_s
from tests.support.relay import Relay
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

FAILOVER_DEADLINE_S = 25.0  # less than the election timeout, so only fast failover meets it


@pytest.mark.slow
def test_leader_killed_again_and_again_loses_and_doubles_nothing(make_cluster):
    """Three times: SIGKILL the leader under load, go on without it, bring it back."""
    cluster = make_cluster(environment=LONG_ELECTION_TIMEOUT).start()
    with LibraryWorkload(cluster.endpoints) as workload:
        workload.wait_acknowledged(200)
        for _ in range(3):
            leader = cluster.leader()
            leader.kill()
            workload.wait_acknowledged(200, deadline_s=FAILOVER_DEADLINE_S)
            leader.start()
            leader.wait_ready()
            workload.wait_acknowledged(50)
        ledger = workload.stop()
    assert ledger.count(UNKNOWN) == 0, "a session knows the outcome of every write that is retried"
    assert ledger.count(REFUSED) == 0, ledger.errors
    assert ledger.count(ACKNOWLEDGED) > 0
    check_everywhere(cluster, ledger)


def test_raw_writers_are_told_the_truth_when_the_leader_dies(healthy):
    """Without sessions and retries: acknowledged is there, refused is not, unknown is there once or never."""
    with RawWorkload([node.client_endpoint for node in healthy.nodes]) as workload:
        workload.wait_acknowledged(200)
        for _ in range(2):
            leader = healthy.leader()
            leader.kill()
            workload.wait_acknowledged(200)
            leader.start()
            leader.wait_ready()
        ledger = workload.stop()
    check_everywhere(healthy, ledger)


@pytest.mark.slow
def test_all_members_killed_at_once_come_back_with_everything(healthy):
    """Twice, under load. The page cache survives SIGKILL, so power losses are left to the simulator."""
    with LibraryWorkload(healthy.endpoints) as workload:
        for _ in range(2):
            workload.wait_acknowledged(300)
            for node in healthy.nodes:
                node.kill()
            healthy.start()
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    assert ledger.count(UNKNOWN) == 0, ledger.errors
    check_everywhere(healthy, ledger)


@pytest.mark.long
def test_followers_killed_in_turn_disturb_nobody(stable, is_timed):
    """A follower's death costs no election and no pause worth the name."""
    cluster = stable
    leader = cluster.leader()
    term = cluster.statuses()[leader.name]["term"]
    with LibraryWorkload(cluster.endpoints) as workload:
        workload.wait_acknowledged(100)
        for follower in cluster.others(leader):
            killed_at_s = time.monotonic()
            follower.kill()
            workload.wait_acknowledged(200)
            if is_timed:
                assert gap_s(workload, killed_at_s) < 1.0
            follower.start()
            follower.wait_ready()
        ledger = workload.stop()
    assert cluster.leader() is leader
    assert cluster.statuses()[leader.name]["term"] == term
    check_everywhere(cluster, ledger)


@pytest.mark.slow
def test_lost_replies_are_retried_and_applied_once(make_cluster):
    """Requests arrive, answers do not, the connection dies: the retry must get the first answer."""
    cluster = make_cluster()
    proxies = [Relay(node.client_endpoint) for node in cluster.nodes]
    for node, proxy in zip(cluster.nodes, proxies, strict=True):
        node.flags["advertise"] = proxy.address  # or the clients would be redirected past the proxies

    def replies_lost() -> int:
        return sum(proxy.replies_lost_count for proxy in proxies)

    try:
        cluster.start()
        with LibraryWorkload(",".join(proxy.address for proxy in proxies)) as workload:
            for _ in range(10):
                workload.wait_acknowledged(30)
                lost_before = replies_lost()

                def is_one_lost() -> bool:
                    for proxy in proxies:
                        # on the connections that are open now: there may have been none the last time
                        proxy.lose_replies()
                    return replies_lost() > lost_before  # noqa: B023 - used at once

                wait_until(is_one_lost, "a reply to be lost")
                for proxy in proxies:
                    proxy.reset()
            ledger = workload.stop()
    finally:
        for proxy in proxies:
            proxy.close()
    assert ledger.count(UNKNOWN) == 0, ledger.errors
    check_everywhere(cluster, ledger)


@pytest.mark.slow
def test_restart_of_one_member_at_a_time_under_load(healthy):
    """A rolling restart by SIGTERM: every member once, nothing lost, every exit code 0."""
    with LibraryWorkload(healthy.endpoints) as workload:
        for node in healthy.nodes:
            workload.wait_acknowledged(100)
            assert node.terminate() == 0
            node.start()
            node.wait_ready()
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    assert ledger.count(UNKNOWN) == 0, ledger.errors
    check_everywhere(healthy, ledger)
