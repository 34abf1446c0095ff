"""Kubernetes keeps its objects in raftkv: kubectl as a user types it, a killed leader, compaction, leases, and this
project's own manifests.
"""

import json
import subprocess
from pathlib import Path

import pytest

from raftkv_jepsen.machines.cluster import Cluster
from tests.support.runbook import block
from tests.support.waiting import wait_until

from .control_plane import ControlPlane, custom_resource

pytestmark = pytest.mark.integration

MANIFESTS = Path(__file__).parents[2] / "deploy" / "kubernetes"
WAIT_SECONDS = 60.0
OBJECTS_COUNT = 100


def config_maps(prefix: str, count: int) -> str:
    items = [
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"{prefix}{number}"}} for number in range(count)
    ]
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": items})


def test_lists_come_from_the_watch_cache_and_are_current(kubernetes: ControlPlane) -> None:
    """The API server serves them only if it takes raftkv for an etcd that reports the progress of watches."""
    kubernetes.kubectl("create", "-f", "-", given=config_maps("kept", 50))
    listed = kubernetes.kubectl("get", "configmaps", "-o", "name", "--chunk-size=0").split()
    assert {f"configmap/kept{number}" for number in range(50)} <= set(listed)
    in_chunks = kubernetes.kubectl("get", "configmaps", "-o", "name", "--chunk-size=7").split()
    assert sorted(in_chunks) == sorted(listed)
    read = 'apiserver_watch_cache_consistent_read_total{fallback="false",group="",resource="configmaps",success="true"}'
    assert read in kubernetes.kubectl("get", "--raw", "/metrics")


def test_watches_and_writes_go_on_when_the_leader_is_killed(
    kubernetes: ControlPlane, storage_cluster: Cluster, tmp_path: Path
) -> None:
    objects = tmp_path / "objects.json"
    objects.write_text(config_maps("failover", OBJECTS_COUNT))
    expected = {f"configmap/failover{number}" for number in range(OBJECTS_COUNT)}
    watching = kubernetes.start_kubectl("get", "configmaps", "--watch", "-o", "name")
    creating = kubernetes.start_kubectl("create", "-f", str(objects))
    wait_until(lambda: "failover9\n" in watching.log_text(), "the first events", deadline_s=WAIT_SECONDS)
    leader = storage_cluster.leader()
    leader.kill()
    creating.wait_exit(WAIT_SECONDS)

    def all_exist() -> bool:
        """Creates what is missing: a request that the leader had not answered yet fails, as with etcd."""
        return kubernetes.ask("create", "-f", str(objects)).stderr.count("already exists") == OBJECTS_COUNT

    wait_until(all_exist, "all writes", deadline_s=WAIT_SECONDS)
    wait_until(
        lambda: expected <= set(watching.log_text().split()),
        "all events",
        deadline_s=WAIT_SECONDS,
        seen=lambda: (watching.exit_code, sorted(expected - set(watching.log_text().split()))),
    )
    watching.kill()
    leader.start()
    storage_cluster.wait_ready()


def test_the_api_server_compacts_and_expires(kubernetes: ControlPlane) -> None:
    """Its compaction forgets old revisions, and the lease of an event ends."""
    revision = json.loads(kubernetes.kubectl("get", "--raw", "/api/v1/namespaces"))["metadata"]["resourceVersion"]
    event = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": "short"},
        "involvedObject": {"kind": "Namespace", "name": "default", "namespace": "default"},
    }
    kubernetes.kubectl("create", "-f", "-", given=json.dumps(event))
    # The API server can record events of its own, for example about the address of its service when it starts.
    listed = kubernetes.kubectl("get", "events", "--field-selector=metadata.name=short", "-o", "name")
    assert listed.split() == ["event/short"]
    old = f"/api/v1/namespaces?resourceVersion={revision}&resourceVersionMatch=Exact"
    wait_until(
        lambda: "too old" in kubernetes.ask("get", "--raw", old).stderr,
        "the old revision to be compacted",
        deadline_s=WAIT_SECONDS,
        interval_s=0.5,
    )
    wait_until(
        lambda: not kubernetes.kubectl("get", "events", "-o", "name", "--ignore-not-found"),
        "the event to expire",
        deadline_s=WAIT_SECONDS,
        interval_s=0.5,
    )


def test_controllers_after_a_restart_of_the_api_server(kubernetes: ControlPlane) -> None:
    """The controller manager is elected, makes the pods of a deployment, and deletes all that is in a namespace."""
    kubernetes.kubectl("create", "namespace", "work")
    kubernetes.kubectl("create", "deployment", "web", "--image=web", "--replicas=1", "--namespace=work")
    kubernetes.kubectl("patch", "deployment", "web", "--namespace=work", "--patch", '{"spec": {"replicas": 3}}')
    kubernetes.restart()
    kubernetes.start_controllers("deployment-controller", "replicaset-controller", "namespace-controller")
    wait_until(
        lambda: len(kubernetes.kubectl("get", "pods", "--namespace=work", "-o", "name").split()) == 3,
        "the pods",
        deadline_s=WAIT_SECONDS,
        interval_s=0.5,
        seen=kubernetes.report,
    )
    lease = ("get", "lease", "kube-controller-manager", "--namespace=kube-system")
    assert kubernetes.kubectl(*lease, "-o", "jsonpath={.spec.holderIdentity}")
    kubernetes.kubectl("delete", "namespace", "work", f"--timeout={WAIT_SECONDS:.0f}s")
    assert not kubernetes.kubectl("get", "namespace", "work", "--ignore-not-found")


def test_the_manifests_of_this_project(kubernetes: ControlPlane) -> None:
    """The server accepts them without a warning, also where only restricted pods are allowed."""
    kubernetes.kubectl("create", "-f", "-", given=custom_resource("monitoring.coreos.com", "ServiceMonitor"))
    kubernetes.kubectl("wait", "--for=condition=Established", "crd/servicemonitors.monitoring.coreos.com")
    kubernetes.kubectl("apply", "-f", str(MANIFESTS / "example" / "namespace.yaml"))
    kubernetes.kubectl("create", "namespace", "plain")
    restricted = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
    kubernetes.kubectl("label", "namespace", "plain", "raftkv", *restricted)
    kubernetes.kubectl("apply", "-k", str(MANIFESTS / "base"), "--namespace=plain")
    kubernetes.kubectl("apply", "-f", str(MANIFESTS / "repair.yaml"), "--namespace=plain")
    kubernetes.kubectl("apply", "-k", str(MANIFESTS / "example"))
    kubernetes.kubectl("create", "-f", "-", given=custom_resource("monitoring.coreos.com", "PrometheusRule"))
    kubernetes.kubectl("wait", "--for=condition=Established", "crd/prometheusrules.monitoring.coreos.com")
    for words in ("The operator takes", "kube-prometheus-stack"):
        command = ["bash", "-ec", block("Monitoring", words, page="monitoring")]
        subprocess.run(command, check=True, env=kubernetes.environment, cwd=MANIFESTS.parents[1])
    selected = ("--selector=release=NAME", "--namespace=raftkv", "-o", "name")
    assert len(kubernetes.kubectl("get", "servicemonitors,prometheusrules", *selected).split()) == 2
