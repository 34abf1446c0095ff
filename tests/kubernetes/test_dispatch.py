"""`raftkv job dispatch kubernetes` on real kubelets, with members of the chart that have TLS and users.

The events mostly wait, so they run side by side on the node n0. Those that harm a node take turns on n1.
"""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import pairwise

import pytest

from tests.kubernetes.members import install_with_users, run_script
from tests.kubernetes.rig.images import RAFTKV, TRAINER
from tests.kubernetes.sites import DEPLOY, HOSTNAME, Site
from tests.support import runners
from tests.support.job_story import tell_story
from tests.support.runbook import block
from tests.support.waiting import holds_for, wait_until

SAVED = ["began", "saved", "resumed"]
EVENTS, NODE_EVENTS = [], []
# It runs until it is stopped, and then exits without a save.
UNSAVED = "echo began | tee -a a.steps; sleep 999"


def event(function):
    EVENTS.append(function)
    return function


def node_event(function):
    NODE_EVENTS.append(function)
    return function


def marks(site):
    """For each run that has ended, whether it counts for the bound on free returns."""
    history = site.show()["history"]
    return ["unsaved" in end for start, end in pairwise(history) if start["state"] == "running"]


def start_on_n1(site, *options, **training):
    """Later attempts can also run on n0."""
    prefers = {
        "weight": 50,
        "preference": {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": ["n1"]}]},
    }
    site.spec["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] = [prefers]
    site.until(lambda: not site.kubectl("get", "node", "n1", "-o=jsonpath={.spec.taints}"))
    dispatcher = site.dispatch(*options)
    assert site.train(**training)["spec"]["nodeName"] == "n1"
    return dispatcher


@node_event
def drain(site):
    start_on_n1(site)
    site.callback(site.kubectl, "uncordon", "n1")
    site.kubectl("drain", "n1")
    site.ends(1, "evicted")
    assert site.steps() == SAVED
    assert site.job("logs", "a", "--attempt=1").count("training\n") == 2


@node_event
def lost_node(site):
    dispatcher = start_on_n1(site)
    assert "does not report n1 as unreachable" in site.ask("declare-gone", "n1").stderr
    site.rig.cause("power-off", "n1")
    site.callback(site.rig.cause, "power-on", "n1")
    site.until(lambda: "`raftkv job declare-gone n1`" in site.job("show", "a"))
    assert "not answering: n1" in site.job("list", "--active") and "not answering" in site.job("workers")
    assert dispatcher.log_text().count("its node n1 is unreachable") == 1
    assert (site.show()["state"], site.job("logs", "a")) == ("running", "training\n")
    assert "newer output may be missing" in site.ask("logs", "a").stderr
    assert site.job("declare-gone", "n1") == "freed 1 job\n"
    assert site.ends(2, "lost its node")["failed_on"] == ["n1"]


@node_event
def node_that_is_only_cut_off(site):
    unreachable = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"}
    site.spec["tolerations"] = [unreachable | {"tolerationSeconds": 1}]
    start_on_n1(site)
    with ExitStack() as cut_off:
        site.rig.cause("stop-kubelet", "n1")
        cut_off.callback(site.rig.cause, "start-kubelet", "n1")
        site.until(lambda: site.show()["silent_workers"] and "deletionTimestamp" in site.pods()[0]["metadata"])
        refusal = site.ask("declare-gone", "n1")
        assert refusal.returncode == 1 and "still answers" in refusal.stderr
        holds_for(lambda: site.steps() == ["began"] and len(site.pods()) == 1, "the only attempt", seconds=7)
    site.ends(1)
    assert site.steps() == SAVED


@node_event
def forced_deletion_on_a_node_that_is_only_cut_off(site):
    site.spec["terminationGracePeriodSeconds"] = 1
    dispatcher = start_on_n1(site)
    site.until(lambda: site.ask("logs", "a").stdout)
    site.rig.cause("stop-kubelet", "n1")
    site.callback(site.rig.cause, "start-kubelet", "n1")
    site.kubectl("delete", "pods", "--all", "--force", "--grace-period=0")
    site.until(lambda: "still runs on n1" in dispatcher.log_text())
    assert (site.show()["state"], site.steps(), site.pods()) == ("running", ["began"], [])
    site.job("cancel", "a")
    assert "output may be missing" in str(site.ask("logs", "a"))


@node_event
def node_out_of_service_after_cancel_and_retry(site):
    site.spec["terminationGracePeriodSeconds"] = 1
    start_on_n1(site)
    site.rig.cause("power-off", "n1")
    site.callback(site.rig.cause, "power-on", "n1")
    site.job("cancel", "a")
    site.job("retry", "a")
    site.waits("Not answering: n1. If the machine is off, `raftkv job declare-gone n1`")
    site.kubectl("taint", "node", "n1", "node.kubernetes.io/out-of-service=x:NoExecute")
    site.callback(site.kubectl, "taint", "node", "n1", "node.kubernetes.io/out-of-service-")
    site.ends()


@node_event
def node_short_of_memory(site):
    """The job gives way at once, so that the kubelet's two seconds are enough."""
    site.spec["nodeSelector"] = {HOSTNAME: "n1"}
    site.dispatch()
    fills = """import time
def is_full(): return int(open("/sys/fs/cgroup/memory/memory.usage_in_bytes").read()) > 3090 * 2**20
print("filling", flush=True)
data = []
while not is_full(): data.append(b"x" * 2**22)
time.sleep(999)"""
    site.submit(f"test -e seen && exit; touch seen; python -c '{fills}'")
    site.ends(1, "evicted by the kubelet: The node was low on resource: memory")
    assert marks(site) == [True, False]
    assert "filling" in site.job("logs", "a", "--attempt=1")


@event
def probe_that_always_fails(site):
    site.container["livenessProbe"] = {"exec": {"command": ["test", "!", "-e", "hung"]}, "periodSeconds": 1}
    site.container["livenessProbe"]["failureThreshold"] = 1
    site.dispatch()
    site.submit("trap 'rm hung' EXIT; touch hung; sleep 999", "--attempts=2")
    for runs in (4, 8, 11):  # The pauses between the runs grow to a minute.
        site.until(lambda runs=runs: len(marks(site)) >= runs, interval_s=5)
    assert "11 times in a row" in site.ends(2, "Liveness probe failed", state="failed")["error"]
    site.until(lambda: "Liveness probe failed" in site.show()["error"])


@event
def probe_of_a_job_with_one_attempt(site):
    site.container["livenessProbe"] = {"exec": {"command": ["test", "!", "-e", "hung"]}, "periodSeconds": 1}
    site.container["livenessProbe"]["failureThreshold"] = 1
    site.dispatch()
    site.submit(f"touch hung; {UNSAVED}", "--attempts=1")
    assert "one attempt" in site.ends(1, "Liveness probe failed", state="failed")["error"]
    assert site.steps() == ["began"]


@event
def probe_that_cures_a_hang(site):
    site.container["livenessProbe"] = {"exec": {"command": ["sh", "-c", "! rm hung"]}, "periodSeconds": 1}
    site.container["livenessProbe"]["failureThreshold"] = 1
    site.dispatch()
    site.train()
    (site.folder / "hung").touch()
    site.ends(1, "Liveness probe failed")
    assert site.steps() == SAVED


@event
def disk_limit(site):
    site.mount("/scratch", emptyDir={"sizeLimit": "10Mi"})
    site.dispatch()
    site.submit("echo writing; head -c 30M /dev/zero >/scratch/data; sleep 999", "--attempts=2")
    assert 'exceeds the limit "10Mi"' in site.ends(2, "evicted by the kubelet", state="failed")["error"]
    assert len(marks(site)) == 2
    assert site.job("logs", "a").startswith("writing\n")


@event
def deletion(site):
    site.dispatch()
    site.train()
    site.kubectl("delete", "pods", "--all")
    site.ends(1, "its pod was deleted")
    assert site.steps() == SAVED


@event
def deletion_that_no_pass_sees(site):
    dispatcher = site.dispatch()
    site.submit(UNSAVED)
    site.until(site.steps)
    dispatcher.kill()
    site.kubectl("delete", "pods", "--all")
    assert marks(site) == [True]
    site.dispatch()
    site.until(lambda: site.steps() == ["began"] * 2)
    assert marks(site) == [False] and "its pod was deleted" in site.notes()


@event
def forced_deletion(site):
    """The kubelet then grants only its minimum of two seconds."""
    site.spec["terminationGracePeriodSeconds"] = 15
    site.dispatch()
    site.train()
    site.kubectl("delete", "pods", "--all", "--force", "--grace-period=0")
    site.ends(2, "disappeared without a report")
    assert site.steps() == ["began", "resumed"]


@event
def collected_pod(site):
    site.spec["terminationGracePeriodSeconds"] = 1
    dispatcher = site.dispatch()
    site.train()
    dispatcher.kill()
    site.kubectl("delete", "pods", "--all")
    site.dispatch()
    site.ends(2, "disappeared without a report")
    assert "pod/train" not in site.job("show", "a")


@event
def preemption(site):
    gpus = site.add_gpus(2)
    site.dispatch(gpus)
    site.train("--resources=gpu=2")
    site.kubectl("create", "priorityclass", "urgent", "--value=9")
    limits = {"limits": {gpus.partition("=")[2]: 2}}
    container = {"name": "c", "image": TRAINER, "command": ["true"], "resources": limits}
    spec = {"restartPolicy": "Never", "priorityClassName": "urgent", "containers": [container]}
    site.apply({"kind": "Pod", "metadata": {"name": "urgent"}, "spec": spec})
    site.ends(1, "preempted")
    assert site.steps() == SAVED
    assert site.kubectl("get", "pod", "urgent")


@event
def time_limit(site):
    site.spec["activeDeadlineSeconds"] = 15
    site.dispatch()
    site.train()
    site.submit("sleep 999", "--attempts=1", job_id="hung")
    site.ends(1, "out of time")
    site.ends(1, "out of time", "hung", "failed")
    assert site.steps() == SAVED


@event
def run_limit(site):
    site.dispatch()
    site.train("--run-limit=15")
    site.ends(state="timed_out")
    site.until(lambda: site.steps() == SAVED[:2])


@event
def cancel(site):
    site.dispatch(site.add_gpus(2))
    site.train("--resources=gpu=2")
    site.submit("true", "--resources=gpu=1", job_id="b")
    site.waits("Insufficient", "b")
    site.job("cancel", "b")
    site.until(lambda: len(site.pods()) == 1)
    site.job("cancel", "a")
    site.until(lambda: site.steps() == SAVED[:2])


@event
def output_beside_a_sidecar(site):
    site.add_sidecar()
    site.dispatch()
    site.submit("seq 3; printf 'no newline'")
    site.submit("echo loading; exec python -c 'b\"x\" * 2**30'", "--attempts=1", "--resources=mem_gb=0.2", job_id="b")
    site.ends()
    assert site.job("logs", "a") == "1\n2\n3\nno newline"
    site.ends(1, "out of memory", "b", "failed")
    site.until(lambda: not site.pods())
    assert site.job("logs", "a") == "1\n2\n3\nno newline"
    assert site.job("logs", "b").startswith("loading\n") and "| loading" in site.job("show", "b")
    assert "pod/train" not in site.job("show", "a") + site.job("show", "b") + site.job("list")


@event
def output_through_restarts_of_the_dispatcher(site):
    dispatcher = site.dispatch()
    site.submit("for step in 1 2 3; do seq ${step}000; until test -e $step; do sleep 0.2; done; done")
    expected = ["".join(f"{number + 1}\n" for number in range(step * 1000)) for step in (1, 2, 3)]
    site.until(lambda: site.ask("logs", "a").stdout == expected[0])
    dispatcher.kill()
    (site.folder / "1").touch()
    dispatcher = site.dispatch()
    site.until(lambda: site.ask("logs", "a").stdout == "".join(expected[:2]))
    dispatcher.kill()
    for step in "23":
        (site.folder / step).touch()
    site.ends()
    site.dispatch()
    site.until(lambda: not site.pods())
    assert site.job("logs", "a") == "".join(expected)


@event
def role_without_logs_and_events(site):
    site.role["rules"] = [rule for rule in site.role["rules"] if rule["resources"][0] in ("pods", "namespaces")]
    site.apply(site.role)
    dispatcher = site.dispatch("--keep-failed=25")
    site.submit()
    site.submit("echo no data; exit 4", "--attempts=1", job_id="b")
    site.ends()
    link = site.ends(job_id="b", state="failed")["link"]
    site.until(lambda: site.kubectl("get", link, "-o=jsonpath={.status.phase}") == "Failed")
    holds_for(lambda: site.kubectl("logs", link) == "no data\n", "the failed pod", seconds=6)
    assert link in site.ask("logs", "b").stderr
    site.until(lambda: not site.pods())
    assert "pod/train" not in "".join(site.job("show", job_id) + site.ask("logs", job_id).stderr for job_id in "ab")
    assert [dispatcher.log_text().count(right) for right in ("on pods/log", "on events")] == [1, 1]


@event
def failed_start(site):
    script = "test -e data || { echo no data set; exit 1; }"
    site.spec["initContainers"] = [site.container | {"name": "fetch", "command": ["sh", "-c", script]}]
    site.mount("/keys", secret={"secretName": "late"})
    site.dispatch()
    site.submit()
    site.waits('FailedMount: MountVolume.SetUp failed for volume "volume-2" : secret "late" not found')
    site.kubectl("create", "secret", "generic", "late")
    site.waits("no data set")
    (site.folder / "data").touch()
    site.ends()


@event
def drain_in_raftkv(site):
    site.dispatch()
    site.submit(job_id="first")
    site.ends(job_id="first")
    site.until(lambda: site.ask("drain", "n0").returncode == 0)
    site.submit()
    site.waits("drained: n0")
    site.job("reinstate", "n0")
    site.ends()


@event
def quota(site):
    site.kubectl("create", "quota", "q", f"--hard=requests.example.com/{site.name}=1")
    site.dispatch(site.add_gpus(2))
    site.submit("true", "--resources=gpu=2")
    site.submit("true", "--resources=gpu=1,cpu=0.1,mem_gb=0.5", job_id="small")
    site.waits("exceeded quota")
    site.ends(job_id="small")
    site.kubectl("delete", "quota", "q")
    site.ends()


@event
def failed_pods_fill_the_quota(site):
    site.kubectl("create", "quota", "q", "--hard=count/pods=1")
    site.dispatch()
    site.submit("echo failing; false", "--attempts=2")
    site.ends(2, state="failed")
    assert site.job("logs", "a", "--attempt=1") == "failing\n"


@event
def names_and_two_dispatchers(site):
    site.template["metadata"] = {"name": "t" * 63, "namespace": site.name}
    script = "echo >>starts; printenv RAFTKV_JOB_ID | tee $RAFTKV_JOB_RESULT_FILE"
    site.container |= {"command": ["sh", "-c"], "args": [script]}
    site.dispatch()
    site.dispatch()
    ids = ["-lr", "$(RAFTKV_ENDPOINTS)", "a$$b", "Ü _.模型", "x" * 200, "A", "a"]
    for job_id in ids:
        site.submit(job_id=job_id)
    assert [site.ends(job_id=job_id)["result"] for job_id in ids] == ids
    site.until(lambda: not site.pods())
    assert [site.job("logs", "--", job_id) for job_id in ids] == [f"{job_id}\n" for job_id in ids]
    assert (site.folder / "starts").read_text() == "\n" * len(ids)


@event
def credentials_gates_and_preferences(site):
    wishes = {"get": ("output", "wide"), "delete": ("interactive", "true"), "create": ("output", "yaml")}
    defaults = [
        {"command": verb, "options": [{"name": name, "default": value}]} for verb, (name, value) in wishes.items()
    ]
    (site.folder / ".kube").mkdir()
    preferences = {"apiVersion": "kubectl.config.k8s.io/v1beta1", "kind": "Preference", "defaults": defaults}
    (site.folder / ".kube/kuberc").write_text(json.dumps(preferences))
    site.spec["schedulingGates"] = [{"name": "a.invalid/admission"}]
    site.dispatch()
    site.submit("echo admitted")
    site.waits("SchedulingGated")
    site.log_in("expired")
    site.waits("logged in")
    site.log_in(site.kubectl("create", "token", "raftkv-dispatcher").strip())
    site.waits("SchedulingGated")
    site.kubectl("patch", "pod", site.pods()[0]["metadata"]["name"], "-p", '{"spec": {"schedulingGates": null}}')
    site.ends()
    site.until(lambda: not site.pods())
    assert site.job("logs", "a") == "admitted\n"


@event
def unusable_templates(site):
    for change in ({"restartPolicy": "Always"}, {"nodeSelektor": {}}, {"containers": []}, {"hostname": "-"}):
        site.template["spec"] = site.spec | change
        dispatcher = site.dispatch()
        assert dispatcher.wait(120) == 1 and "cannot be used" in dispatcher.log_text().splitlines()[-1]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """The folder in which the administrator has installed the members."""
    return tmp_path_factory.mktemp("home")


@pytest.fixture(scope="module")
def root(rig, home):
    return install_with_users(rig, home)


@pytest.fixture(scope="module")
def make_site(rig, root, tmp_path_factory):
    sites = tmp_path_factory.mktemp("sites")

    def make(name, nodes=("n0",)):
        (folder := sites / name).mkdir()
        return Site(rig, root, folder, name.replace("_", "-"), nodes)

    return make


@pytest.fixture(scope="module")
def outcomes(make_site, request):
    """The selected events, all of which have finished."""

    def run(function):
        with make_site(function.__name__, ("n0", "n1") if function in NODE_EVENTS else ("n0",)) as site:
            function(site)

    items = (item for item in request.session.items if item.module is request.module and hasattr(item, "callspec"))
    selected = [item.callspec.params["function"] for item in items]
    with ThreadPoolExecutor(5) as many, ThreadPoolExecutor(1) as one:
        return {function: (one if function in NODE_EVENTS else many).submit(run, function) for function in selected}


@pytest.mark.parametrize("function", [*EVENTS, *NODE_EVENTS])
def test_an_event(outcomes, function):
    outcomes[function].result()


def test_the_steps_of_the_manual(rig, root, home):
    """Only the names of the images are replaced. The dispatcher runs in a pod, with Debian's old kubectl."""

    def page(after):
        return block("Run jobs in Kubernetes", after=after, page="job-state")

    run_script(rig, home, page("The dispatcher and its pods need a login"))
    copy = shutil.copytree(DEPLOY, home / "dispatcher")
    assert page("Copy the folder") == (DEPLOY / "pod.yaml").read_text()
    (copy / "pod.yaml").write_text(page("Copy the folder").replace("registry.example.com/trainer:1", TRAINER))
    name, tag = RAFTKV.split(":")
    images = (copy / "kustomization.yaml").read_text().replace("registry.example.com/raftkv", name)
    (copy / "kustomization.yaml").write_text(images.replace("newTag: kubectl", f"newTag: {tag}"))
    with rig.only_on_system_node():
        run_script(rig, home, page("and start the dispatcher"))
    for typed in page("Now submit a job").split("$ ")[1:]:
        command, _, printed = typed.partition("\n")
        assert rig.run("sh", "-c", command, variables=root) == printed

    # Neither the output nor a running pod goes with the dispatcher's pod, or with its other objects.
    rig.run("raftkv", "job", "submit", "--queue=train", "--id=long", "sleep 999", variables=root)
    with rig.only_on_system_node():
        rig.run("kubectl", "delete", "--namespace=train", "pods", "--selector=app.kubernetes.io/name=raftkv-dispatcher")
        run_script(rig, home, page("and start the dispatcher"))
    logs = ("raftkv", "job", "logs", "--queue=train")
    wait_until(lambda: rig.ask(*logs, "hello", variables=root).stdout == printed, "the output", deadline_s=60)
    wait_until(lambda: rig.ask(*logs, "long", variables=root).returncode == 0, "the second job", deadline_s=60)
    rig.run("kubectl", "delete", "--namespace=train", "-k", copy)
    leaving = ("get", "pods", "--namespace=train", "-o=jsonpath={.items[*].metadata.deletionTimestamp}/{..phase}")
    holds_for(lambda: rig.run("kubectl", *leaving) == "/Running", "the pod of the job", seconds=5)
    rig.run("kubectl", "delete", "namespace", "train")


def test_the_story_of_a_job(make_site):
    with make_site(runners.QUEUE, ("n0", "n1")) as site:
        site.mount(site.folder / "bin", emptyDir={})  # It has the wrappers of the user's shell.
        login = runners.Login(site.folder, site, site.write_template(), site.rig.prefix)
        site.callback(site.rig.run, "kubectl", "uncordon", "n0", "n1")
        tell_story(login, runners.Pods(login, site.rig.state / "kubeconfig"))


def test_work_continues_through_outages(make_site):
    with make_site("outages") as site:
        dispatcher = site.dispatch()
        site.train()
        with site.rig.only_on_system_node():
            members = ("kubectl", "--namespace=raftkv")
            site.rig.run(*members, "scale", "statefulset/raftkv", "--replicas=0")
            wait_until(lambda: "trying again" in dispatcher.log_text(), "the outage", deadline_s=120)
            site.rig.run(*members, "scale", "statefulset/raftkv", "--replicas=3")
            site.rig.run(*members, "rollout", "status", "statefulset/raftkv")
        site.rig.cause("restart-api")
        site.submit("echo later", job_id="b")
        site.ends(job_id="b")
        assert (site.show()["state"], site.steps()) == ("running", ["began"])
        assert (site.job("logs", "a"), site.job("logs", "b")) == ("training\n", "later\n")
