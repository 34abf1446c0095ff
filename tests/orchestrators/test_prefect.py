"""Prefect's current release with its server. The flows are in scripts/prefect_flows.py."""

import pytest

from .programs import HERE, kill, wait_until, waiter

pytestmark = [pytest.mark.integration, pytest.mark.long]

FLOWS = HERE / "scripts" / "prefect_flows.py"
both_kinds = pytest.mark.parametrize("flow", ["blocking", "coroutine"])


@both_kinds
def test_a_flow_waits_through_an_outage_and_then_holds_its_grant(prefect, session_cluster, kv, pool, name, flow):
    with pool.acquire({"gpu": 1}, ttl=300):
        process = prefect.start("python", FLOWS, flow, name)
        request = waiter(pool, process.log_text)
        assert request.id.startswith(f"prefect/{flow}/") and request.weight == 7
        wait_until(lambda: f"{request.id} waits: " in process.log_text(), "the reason", process.log_text)
        for node in session_cluster.nodes:
            node.kill()
        try:
            wait_until(lambda: "still waiting for" in process.log_text(), "the outage", process.log_text)
        finally:
            session_cluster.start()
    granted = wait_until(lambda: kv.get_text(f"{name}/began"), "the block", process.log_text)
    assert [row.id for row in pool.queue() if row.token] == [granted]
    kv.put(f"{name}/end", "")
    prefect.output(process)
    assert pool.info().granted == 0


@both_kinds
def test_a_lost_grant_fails_the_flow(prefect, kv, pool, name, flow):
    process = prefect.start("python", FLOWS, flow, name)
    granted = wait_until(lambda: kv.get_text(f"{name}/began"), "the block", process.log_text)
    pool.release(granted, pool.explain(granted).token)
    kv.put(f"{name}/end", "")
    assert process.wait_exit(120) == 1 and "LockLost" in process.log_text()


def test_the_grant_of_a_killed_flow_ends(prefect, kv, pool, name):
    process = prefect.start("python", FLOWS, "blocking", name)
    wait_until(lambda: kv.get(f"{name}/began"), "the block", process.log_text)
    kill(process)
    pool.acquire({"gpu": 4}, timeout=30).release()


def test_timeouts_and_exceptions_leave_nothing_in_the_pool(prefect, pool, name):
    prefect.run("python", FLOWS, "giving_up", name)


def test_tasks_share_one_object(prefect, pool, name):
    prefect.run("python", FLOWS, "sharing", name)
    assert pool.queue() == []


def test_the_protocol_of_lock_managers(prefect, name):
    prefect.run("python", FLOWS, "locks", name)


def test_of_three_runs_one_computes_and_one_takes_over_when_it_is_killed(prefect, kv, name):
    runs = kv.counter(f"{name}/runs")
    first = prefect.start("python", FLOWS, "cached", name)
    wait_until(runs.value, "the first run", first.log_text)
    others = [prefect.start("python", FLOWS, "cached", name) for _ in range(2)]
    wait_until(lambda: kv.count("prefect/") == 3, "two waiters", others[0].log_text)
    assert runs.value() == 1
    kill(first)
    kv.put(f"{name}/end", "")
    assert all("result 2" in prefect.output(process) for process in others)
    assert runs.value() == 2 and kv.count("prefect/") == 0
