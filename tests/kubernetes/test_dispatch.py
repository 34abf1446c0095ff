"""`raftkv job dispatch kubernetes` with the real API server, scheduler and controllers, and a fake kubelet.

Each event has a namespace, a node, a queue and a dispatcher of its own. The events mostly wait, so they run side by
side. The dispatcher has the Role of deploy/, logs in as in a pod, and has only the rights of its queue in raftkv.
"""

import json
import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest
import yaml

import raftkv
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.process import RAFTKV
from tests.kubernetes.kubelet import Kubelet, ThreadChild, container_status
from tests.support.processes.users import ENVIRONMENT, ROOT, found
from tests.support.replay import PROJECT
from tests.support.waiting import holds_for, wait_until

DEPLOY = PROJECT / "deploy/kubernetes/dispatcher"
CONTROLLERS = ("resourcequota", "nodelifecycle", "taint-eviction-controller", "podgc", "disruption")
QUICK = {"node-monitor-grace-period": "25s", "node-monitor-period": "2s", "node-eviction-rate": "2"}
AS_IN_A_POD = """mount -t tmpfs none /var/run; mkdir -p /var/run/secrets/kubernetes.io
ln -s "$PWD" /var/run/secrets/kubernetes.io/serviceaccount; exec "$@"
"""
SAVED = ["began", "saved", "resumed"]
EVENTS = []


class Site(ExitStack):
    def __init__(self, kubernetes, kubelet, cluster, root, name):
        super().__init__()
        self.name = name = name.replace("_", "-")
        self.kubernetes, self.kubelet, self.api, self.jobs = kubernetes, kubelet, kubernetes.api, root.jobs(name)
        self.cluster, self.home, self.folder = cluster, f"namespaces/{name}", kubelet.folder / name
        self.kubectl = partial(kubernetes.ask, "--namespace", name)
        root.user_add(name, "secret")
        root.role_add(name)
        root.role_grant_permission(name, "readwrite", prefix=f"{name}/")
        root.user_grant_role(name, name)
        self.login = {"RAFTKV_ENDPOINTS": cluster.endpoints, "RAFTKV_USER": name, "RAFTKV_PASSWORD": "secret"}
        self.api("POST", "namespaces", {"metadata": {"name": name}})
        self.api("POST", f"{self.home}/secrets", {"metadata": {"name": "raftkv-train"}, "stringData": self.login})
        kubernetes.kubectl("apply", "--namespace", name, "-k", str(DEPLOY))
        self.folder.mkdir()
        self.renew_token()
        (self.folder / "namespace").write_text(name)
        shutil.copy(kubernetes.ca, self.folder / "ca.crt")
        shutil.copy(PROJECT / "tests/support/trainer.py", self.folder)
        kubelet.add_node(name, name)
        self.template = yaml.safe_load((DEPLOY / "pod.yaml").read_text())
        self.spec = self.template["spec"]
        self.spec |= {"nodeSelector": {"group": name}, "terminationGracePeriodSeconds": 25}

    def renew_token(self):
        made = self.api("POST", f"{self.home}/serviceaccounts/raftkv-dispatcher/token", {"spec": {}})
        (self.folder / "token").write_text(made["status"]["token"])

    def dispatch(self, *options, from_laptop=False):
        (self.folder / "pod.new").write_text(yaml.safe_dump(self.template), "utf-8-sig", newline="\r\n")
        (self.folder / "pod.new").replace(self.folder / "pod.yaml")
        words = [*RAFTKV, "job", "dispatch", "kubernetes", "pod.yaml", "--queue", self.name, "--interval=2", *options]
        variables = self.kubernetes.environment | self.login
        if not from_laptop:
            words = ["unshare", "--mount", "sh", "-ec", AS_IN_A_POD, "-", *words]
            variables["PATH"] = f"{PROJECT}/.venv/debian-kubectl:{variables['PATH']}"  # as in the image
            variables |= {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(self.kubernetes.port)}
            del variables["KUBECONFIG"]
        process = ThreadChild(words, self.folder / "dispatcher.log", environment=variables)
        self.callback(process.kill)
        return process

    def until(self, condition):
        def logs():
            return "\n".join(path.read_text()[-1500:] for path in self.folder.glob("*.log"))

        return wait_until(condition, self.name, deadline_s=180, interval_s=0.5, seen=logs)

    def submit(self, payload="true", job_id="a", **options):
        self.jobs.submit(payload, job_id=job_id, **options)

    def train(self, arguments="", **options):
        self.submit(f"python trainer.py {arguments}; true", **options)
        self.until(lambda: self.steps() and self.pods()[0]["status"]["phase"] == "Running")
        return self.kubelet.pods[self.pods()[0]["metadata"]["uid"]]

    def steps(self):
        return path.read_text().split() if (path := Path(self.folder, "a.steps")).exists() else []

    def pods(self):
        return self.api("GET", f"{self.home}/pods")["items"]

    def waits(self, text, job_id="a"):
        self.until(lambda: text in self.jobs.explain(job_id))
        assert self.jobs.show(job_id).attempt == 0

    def ends(self, attempt=1, note="", job_id="a", state="succeeded"):
        self.until(lambda: self.jobs.show(job_id).has_ended)
        job = self.jobs.show(job_id)
        assert (job.state, job.attempt) == (state, attempt), job
        assert note in json.dumps([entry for entry in job.history if "waiting" not in entry])
        assert "overlapped" not in self.steps()
        return job

    def lose_node(self, pod):
        self.kubelet.nodes.discard(self.name)
        pod.send(signal.SIGKILL)
        self.kubelet.add_node(f"{self.name}-spare", self.name)


def event(function):
    EVENTS.append(function)
    return function


@event
def lost_node(site):
    unreachable = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"}
    site.spec["tolerations"] = [unreachable | {"tolerationSeconds": 1}]
    site.dispatch()
    site.lose_node(site.train())
    site.until(lambda: "deletionTimestamp" in site.pods()[0]["metadata"])
    holds_for(lambda: site.jobs.show("a").state == "running", "the claim of a pod that may run", seconds=5)
    site.kubectl("taint", "node", site.name, "node.kubernetes.io/out-of-service=x:NoExecute")
    assert site.ends(2, "lost its node").failed_on == [site.name]


@event
def deleted_node_after_cancel_and_retry(site):
    site.template["metadata"]["finalizers"] = ["a.invalid/kept"]
    site.dispatch()
    site.lose_node(site.train())
    site.jobs.cancel("a")
    site.jobs.retry("a")
    site.api("DELETE", f"nodes/{site.name}")
    site.ends()


@event
def collected_pod(site):
    dispatcher = site.dispatch()
    pod = site.train()
    dispatcher.kill()
    pod.send(signal.SIGKILL)
    site.kubectl("delete", "pods", "--all")
    site.dispatch()
    site.ends(2, pod.document["metadata"]["name"])


@event
def forced_deletion(site):
    site.dispatch()
    site.train()
    site.kubectl("delete", "pods", "--all", "--force", "--grace-period=0")
    site.ends()
    assert site.steps() == SAVED


@event
def eviction(site):
    site.dispatch()
    site.train("12 0")
    site.kubelet.add_node(f"{site.name}-spare", site.name)
    site.kubectl("drain", "--force", site.name)
    site.ends(1, "evicted")
    assert site.steps() == SAVED


@event
def preemption(site):
    site.dispatch()
    site.train(resources={"gpu": 2})
    site.api("POST", "/apis/scheduling.k8s.io/v1/priorityclasses", {"metadata": {"name": "urgent"}, "value": 9})
    container = {"name": "c", "image": "none", "command": ["true"], "resources": {"limits": {"nvidia.com/gpu": 2}}}
    spec = site.spec | {"restartPolicy": "Never", "priorityClassName": "urgent", "containers": [container]}
    site.api("POST", f"{site.home}/pods", {"metadata": {"name": "urgent"}, "spec": spec})
    site.ends(1, "preempted")
    assert site.steps() == SAVED
    assert site.api("GET", f"{site.home}/pods/urgent")


@event
def time_limit(site):
    site.spec["activeDeadlineSeconds"] = 15
    site.dispatch()
    site.train()
    site.submit("sleep 999", "hung", attempts=1)
    site.ends(1, "out of time")
    site.ends(1, "out of time", "hung", "failed")
    assert site.steps() == SAVED


@event
def cancel(site):
    site.dispatch()
    site.train(resources={"gpu": 2})
    site.submit(job_id="b", resources={"gpu": 1})
    site.waits("Insufficient", "b")
    site.jobs.cancel("b")
    site.until(lambda: len(site.pods()) == 1)
    site.jobs.cancel("a")
    site.until(lambda: site.steps() == SAVED[:2])


@event
def out_of_memory_beside_a_sidecar(site):
    site.spec["containers"].append({"name": "proxy", "image": "none"})
    site.dispatch()
    pod = site.train()
    pod.reason = "OOMKilled"
    pod.send(signal.SIGKILL)
    site.ends(2, "out of memory")
    site.submit("python -c 'import nope'", "b", attempts=1)
    site.until(lambda: "nope" in site.jobs.show("b").error)
    site.until(lambda: not site.pods())


@event
def failed_start(site):
    site.spec["initContainers"] = [{"name": "fetch", "image": "none"}]
    failed = container_status("fetch", terminated={"exitCode": 1, "message": "no data set"})
    site.kubelet.staged[site.name] = {"phase": "Failed", "initContainerStatuses": [failed]}
    site.dispatch()
    site.submit()
    site.waits("no data set")
    pulling = container_status("train", waiting={"reason": "ImagePullBackOff"})
    site.kubelet.staged[site.name] = {"containerStatuses": [pulling]}
    site.waits("ImagePullBackOff")
    del site.kubelet.staged[site.name]
    site.ends()


@event
def quota(site):
    limit = {"metadata": {"name": "q"}, "spec": {"hard": {"requests.nvidia.com/gpu": "1"}}}
    site.api("POST", f"{site.home}/resourcequotas", limit)
    site.dispatch()
    site.submit(resources={"gpu": 2})
    site.submit(job_id="small", resources={"gpu": 1, "cpu": 0.5, "mem_gb": 1.5})
    site.waits("exceeded quota")
    site.ends(job_id="small")
    site.api("DELETE", f"{site.home}/resourcequotas/q")
    site.ends()


@event
def failed_pods_fill_the_quota(site):
    site.api("POST", f"{site.home}/resourcequotas", {"metadata": {"name": "q"}, "spec": {"hard": {"count/pods": "1"}}})
    site.dispatch()
    site.submit("false", attempts=2)
    site.ends(2, state="failed")


@event
def names_and_two_dispatchers(site):
    site.template["metadata"] = {"name": "t" * 63, "namespace": site.name}
    site.spec["containers"][0] |= {"command": ["sh", "-c"], "args": ["printenv RAFTKV_JOB_ID >$RAFTKV_JOB_RESULT_FILE"]}
    site.dispatch()
    site.dispatch(from_laptop=True)
    ids = ["-lr", "$(RAFTKV_ENDPOINTS)", "a$$b", "Ü _.模型", "x" * 200, "A", "a"]
    for job_id in ids:
        site.submit(job_id=job_id)
    assert [site.ends(job_id=job_id).result for job_id in ids] == ids
    site.until(lambda: not site.pods())
    assert len(list(site.folder.glob("pod-*.log"))) == len(ids)


@event
def log_of_a_failure(site):
    site.dispatch("--keep-failed", "20")
    site.submit("exit 4", attempts=1)
    job = site.ends(state="failed")
    holds_for(lambda: site.pods()[0]["metadata"]["name"] in job.error, "the failed pod", seconds=6)
    site.until(lambda: not site.pods())


@event
def credentials_and_gates(site):
    site.spec["schedulingGates"] = [{"name": "a.invalid/admission"}]
    site.dispatch()
    site.submit()
    site.waits("SchedulingGated")
    (site.folder / "token").write_text("expired")
    site.waits("logged in")
    site.renew_token()
    site.waits("SchedulingGated")
    site.api("PATCH", f"{site.home}/pods/{site.pods()[0]['metadata']['name']}", {"spec": {"schedulingGates": None}})
    site.ends()


@event
def unusable_templates(site):
    for change in ({"restartPolicy": "Always"}, {"nodeSelektor": {}}, {"containers": []}, {"hostname": "-"}):
        site.template["spec"] = site.spec | change
        dispatcher = site.dispatch()
        assert dispatcher.wait(120) == 1 and "cannot be used" in dispatcher.log_text().splitlines()[-1]


@pytest.fixture(scope="module")
def make_site(kubernetes, tmp_path_factory):
    if os.geteuid():
        pytest.skip("needs root")
    kubernetes.start_scheduler()
    kubernetes.start_controllers(*CONTROLLERS, more=QUICK | {"leader-elect": "false"})
    kubelet = Kubelet(kubernetes.api, tmp_path_factory.mktemp("nodes"))
    kubelet.start()
    with closing(kubelet), Cluster(ClusterOptions(environment=ENVIRONMENT, size=1)) as cluster:
        found(cluster.start())
        with raftkv.Client(cluster.endpoints, user=ROOT[0], password=ROOT[1], timeout=60) as root:
            yield partial(Site, kubernetes, kubelet, cluster, root)


@pytest.fixture(scope="module")
def outcomes(make_site):
    def run(function):
        with make_site(function.__name__) as site:
            function(site)

    with ThreadPoolExecutor(7) as pool:
        return {function: pool.submit(run, function) for function in EVENTS}


@pytest.mark.parametrize("function", EVENTS)
def test_an_event(outcomes, function):
    outcomes[function].result()


def test_work_continues_through_outages(make_site):
    with make_site("outages") as site:
        dispatcher = site.dispatch()
        site.train()
        site.cluster.nodes[0].kill()
        site.until(lambda: "trying again" in dispatcher.log_text())
        site.cluster.start()
        site.kubernetes.restart()
        site.submit(job_id="b")
        site.ends(job_id="b")
        assert (site.jobs.show("a").state, site.steps()) == ("running", ["began"])


def test_the_page_shows_the_template():
    assert (DEPLOY / "pod.yaml").read_text() in (PROJECT / "docs/job-state.md").read_text()
