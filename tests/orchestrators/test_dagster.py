"""Dagster's current release, with its steps in processes of their own. The asset is in scripts/dagster_assets.py."""

import json
import signal

import pytest

from .programs import HERE, wait_until, waiter

pytestmark = [pytest.mark.integration, pytest.mark.long]


def launch(dagster, name):
    config = dagster.directory / f"{name}.yaml"
    config.write_text(json.dumps({"resources": {"gpu": {"config": {"name": name, "weight": 7, "tenant": "other"}}}}))
    assets = HERE / "scripts" / "dagster_assets.py"
    return dagster.start("dagster", "job", "execute", "-f", assets, "-j", "job", "-c", config)


def test_a_step_waits_and_then_holds_its_grant(dagster, kv, pool, name):
    with pool.acquire({"gpu": 1}, ttl=60):
        process = launch(dagster, name)
        request = waiter(pool, process.log_text)
        assert request.id.startswith("dagster/held/") and (request.weight, request.tenant) == (7, "speech")
        wait_until(lambda: f"{request.id} waits: " in process.log_text(), "the reason", process.log_text)
    assert wait_until(lambda: kv.get_text(f"{name}/began"), "the block", process.log_text) == request.id
    assert pool.info().used == {"gpu": 4}
    kv.put(f"{name}/end", "")
    dagster.output(process)
    assert pool.queue() == []


@pytest.mark.parametrize("state", ["waiting", "granted"])
def test_a_cancelled_run_frees_the_pool_at_once(dagster, kv, pool, name, state):
    """Its lease lasts longer than the test waits."""
    other = pool.acquire({"gpu": 1}, ttl=60)
    process = launch(dagster, name)
    request = waiter(pool, process.log_text)
    if state == "granted":
        other.release()
        wait_until(lambda: kv.get(f"{name}/began"), "the block", process.log_text)
    process.send(signal.SIGINT)
    assert process.wait_exit(120) != 0
    assert request.id not in [row.id for row in pool.queue()]


def test_coroutines_and_abandoned_generators(dagster, pool, name):
    dagster.run("python", HERE / "scripts" / "dagster_blocks.py", name)
