"""Airflow's current release with a real scheduler, triggerer and workers. The tasks are in scripts/airflow_dags.py."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.waiting import holds_for

from .programs import HERE, kill, wait_until, waiter

pytestmark = [pytest.mark.integration, pytest.mark.long]


@pytest.fixture(autouse=True)
def free_slot(kv, name):
    """The task of a test that has failed must not keep Airflow's only slot from the later tests."""
    yield
    kv.put(f"{name}/end", "")


def pid_of_task(kv, name, run):
    return int(wait_until(lambda: kv.get(f"{name}/pid"), "the task to begin", run.log))


def test_a_deferred_task_keeps_its_place_when_triggerers_and_the_leader_fail(airflow, session_cluster, kv, pool, name):
    with pool.acquire({"gpu": 1}, ttl=60):
        run = airflow.trigger("hold", name, ttl=300)
        run.wait("deferred")
        request = waiter(pool)
        assert request.id.startswith("airflow/hold/hold/")
        assert airflow.call("/pools/slot")["open_slots"] == 1

        def reports():
            return run.log().count(f"{request.id} waits: ")

        wait_until(lambda: reports() == 1, "the reason in the log", run.log)
        (asked,) = kv.get_prefix(f"raftkv.pools/r/{request.id}")
        airflow.triggerer.send(signal.SIGTERM)
        airflow.triggerer.wait_exit(120)
        airflow.start_triggerer()
        wait_until(lambda: reports() == 2, "the second triggerer", run.log)
        leader = session_cluster.leader()
        leader.kill()
        leader.start()
        kill(airflow.triggerer)
        airflow.start_triggerer()
        wait_until(lambda: reports() == 3, "the third triggerer", run.log)
        assert kv.get_kv(asked.key).create_revision == asked.create_revision
    pid_of_task(kv, name, run)
    assert [(row.id, row.state) for row in pool.queue()] == [(request.id, "granted")]
    kv.put(f"{name}/end", "")
    run.wait("success")
    assert run.result("hold") == request.id and pool.queue() == []


def test_a_cancelled_trigger_leaves_its_request_in_the_queue(airflow, pool, name):
    with pool.acquire({"gpu": 1}, ttl=60):
        output = airflow.run("python", HERE / "scripts" / "airflow_trigger.py", name)
        assert output.count("waiting: ['waiter']") == 2, output
        pool.release("waiter")


def test_a_grant_that_no_worker_takes_ends_and_the_task_waits_again(airflow, kv, pool, name):
    with pool.acquire({"gpu": 1}, ttl=60):
        run = airflow.trigger("hold", name, ttl=15)
        first = waiter(pool)
        kv.pool("busy").create({"gpu": 4})
        pid_of_task(kv, "busy", airflow.trigger("hold", "busy"))  # it has the only slot
    try:
        run.wait("scheduled")
        other = pool.acquire({"gpu": 1}, ttl=60, timeout=60)
    finally:
        kv.put("busy/end", "")
    with other:
        run.wait("deferred")
        second = waiter(pool)
        assert second.id != first.id and kv.get(f"{name}/pid") is None
        assert kv.lease_ttl(kv.get_kv(f"raftkv.pools/r/{second.id}").lease).ttl == 30
    kv.put(f"{name}/end", "")
    run.wait("success")


def test_a_task_that_is_cleared_or_marked_frees_the_pool_at_once(airflow, kv, pool, name):
    """Its lease lasts longer than the test waits."""
    with pool.acquire({"gpu": 1}, ttl=60):
        run = airflow.trigger("hold", name, ttl=3600)
        run.wait("deferred")
        first = waiter(pool)
        run.clear()
        wait_until(lambda: first.id not in [row.id for row in pool.queue()], "the request to be withdrawn")
        run.wait("deferred")
    pid_of_task(kv, name, run)
    run.mark_failed()
    wait_until(lambda: not pool.queue(), "the release", run.log)


def test_a_task_that_fails_frees_the_pool_at_once(airflow, kv, pool, name):
    kv.put(f"{name}/end", "fail")
    run = airflow.trigger("hold", name, ttl=3600)
    run.wait("failed")
    assert "as asked" in run.log() and "DEFERRED" not in run.log() and pool.queue() == []


def test_the_grant_lasts_as_long_as_the_process_of_the_task(airflow, kv, pool, name):
    run = airflow.trigger("hold", name, ttl=5)
    pid = pid_of_task(kv, name, run)
    holds_for(lambda: pool.info().granted == 1, "the grant", seconds=8)
    os.kill(pid, signal.SIGKILL)
    pool.acquire({"gpu": 4}, timeout=30).release()
    run.wait("failed")


def test_a_lost_grant_ends_the_command(airflow, pool, name):
    run, file = airflow.trigger("bash", name), airflow.directory / f"{name}.pid"
    pid, token = map(int, wait_until(lambda: file.exists() and file.read_text(), "the command", run.log).split())
    (grant,) = pool.queue()
    assert grant.token == token and grant.id.startswith(f"airflow/bash/bash/{name}/")
    pool.release(grant.id, grant.token)
    run.wait("failed")
    assert "LockLost" in run.log()
    status = Path(f"/proc/{pid}/status")
    assert not status.exists() or "zombie" in status.read_text()


def test_max_run_ends_the_function(airflow, pool, name):
    run = airflow.trigger("hold", name, max_run=3)
    run.wait("failed")
    assert "LockLost" in run.log()


def test_max_wait_fails_the_task(airflow, pool, name):
    with pool.acquire({"gpu": 1}, ttl=60):
        run = airflow.trigger("hold", name, max_wait=2)
        run.wait("failed")
    assert "exceeded its max_wait" in run.log()


def test_mapped_tasks_with_demands_from_another_task(airflow, kv, pool, name):
    airflow.trigger("mapped", name).wait(*["success"] * 4)
    assert kv.get(f"{name}/used") in (b"34", b"43") and pool.queue() == []


def test_mistakes_are_named(airflow, pool, name):
    run = airflow.trigger("mistakes", name)
    run.wait(*["failed"] * 4)
    for text in ("set deferrable=False", "not wieght", "need a number, not 'many'", "but 5 were requested"):
        assert text in run.log()
    assert pool.queue() == []


def test_a_class_that_would_run_without_its_grant_is_refused(airflow):
    assert airflow.run("python", HERE / "scripts" / "airflow_classes.py").count("would run without its grant") == 2
