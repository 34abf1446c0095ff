"""A member that lacks a package of etcd's API, as after an incomplete upgrade, does everything else."""

import os

import pytest

import raftkv
from raftkv_jepsen.machines.process import raftkv_environment
from tests.contract.processes.untended_jobs import LATE_S, done, leave_work
from tests.support.processes.console import Browser
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.mark.long
@pytest.mark.parametrize(("package", "named"), [("google", "google.protobuf"), ("hpack", "hpack")])
def test_a_missing_package_costs_only_the_api_of_etcd(make_cluster, tmp_path, package, named):
    (tmp_path / "sitecustomize.py").write_text(f"import sys\nsys.modules[{package!r}] = None\n")
    path = os.pathsep.join([str(tmp_path), raftkv_environment()["PYTHONPATH"]])
    cluster = make_cluster(size=1, environment={"PYTHONPATH": path}).start()
    (node,) = cluster.nodes
    browser = Browser(node)
    warning = f"etcd's API is not served: {named} is not installed; pip install '.[server]' in raftkv's clone"
    node.daemon.wait_logged(warning)
    assert browser.ask("/v3/kv/range", {"key": "aw=="})[0] == 404

    with raftkv.Client(cluster.endpoints, timeout=20) as kv:
        leave_work(kv, "untended").close()
        wait_until(lambda: done(kv, "untended"), "the leader's upkeep of the jobs", deadline_s=LATE_S)

    assert browser.ask("/api/v1/cluster")[1]["leader"] == node.name
    wait_until(
        lambda: [queue["name"] for queue in browser.ask("/api/v1/queues")[1]["items"]] == ["untended"],
        "the console to list the queue",
    )
    metrics = browser.ask("/metrics")[1]
    assert b"raftkv_is_leader 1.0" in metrics
    assert b"grpc_server_started_total" not in metrics

    assert node.terminate() == 0
    assert node.daemon.log_text().count(warning) == 1
    assert "Traceback" not in node.daemon.log_text()
