"""How `job dispatch kubernetes` reads, creates and deletes pods, with kubectl replaced by a namespace in memory.

The dispatcher frees the claim of a launch that has ended or is not listed, and removes launches that have not started.
So a wrong state here runs a job twice, or stops a running one. tests/kubernetes has the tests with a real cluster.
recorded_pods.json has states and events that Kubernetes 1.34 has reported there, without their other fields.
"""

import copy
import json
import uuid
from datetime import datetime
from pathlib import Path

import pytest

from raftkv.jobs.model.job import Job
from raftkv_cli.jobs.dispatch import kubectl as kubectl_module
from raftkv_cli.jobs.dispatch import kubernetes, pod_events
from raftkv_cli.jobs.dispatch.executor import Avoided, ExecutorError
from raftkv_cli.jobs.dispatch.kubernetes import Json, Kubernetes, launch_id_for
from raftkv_cli.jobs.dispatch.pod_status import cause_of, is_unreachable, state_of
from raftkv_cli.jobs.scripts.unusable import Unusable

SCOPE = "0123abcd"
JOB = Job("fit", "true", order=7)
NAMESPACE = "/api/v1/namespaces/ml"
RECORDED = json.loads(Path(__file__).with_name("recorded_pods.json").read_text())

# The states of a container.
CREATING: Json = {"waiting": {"reason": "ContainerCreating"}}
NO_IMAGE: Json = {"waiting": {"reason": "ImagePullBackOff"}}
RUNNING: Json = {"running": {}}
KILLED: Json = {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}


def status(phase: str, *, reason: str = "", **containers: Json) -> Json:
    """The status of a pod. The job runs in the container `main`."""
    states = [{"name": name, "state": state} for name, state in containers.items()]
    return {"phase": phase, "reason": reason, "containerStatuses": states}


def pod_with(pod_status: Json, *, node: str = "n0", is_deleted: bool = False) -> Json:
    metadata = {"deletionTimestamp": "2027-01-01T00:00:00Z"} if is_deleted else {}
    return {"metadata": metadata, "spec": {"nodeName": node}, "status": pod_status}


class FakeKubectl:
    """One namespace. Like the API server, it refuses a name that is taken, and checks the UID of a deletion."""

    def __init__(self) -> None:
        self.namespace_uid = "first"
        self.pods: dict[str, Json] = {}
        self.refusals: dict[str, str] = {}
        """The error with which each verb of kubectl fails."""
        self.events: list[Json] = []
        self.forbidden: list[str] = []
        """The paths with one of these parts are refused."""

    @property
    def only_pod(self) -> Json:
        (pod,) = self.pods.values()
        return pod

    def output_of(self, program: str, verb: str, *words: str, given: str) -> str:
        if verb in self.refusals:
            raise ExecutorError(self.refusals[verb])
        if any(part in words[1] for part in self.forbidden):
            raise ExecutorError("Error from server (Forbidden): no")
        if "--dry-run=client" in words or "dryRun=All" in words[1]:
            return given
        serve = {"get": self._get, "create": self._create, "delete": self._delete}[verb]
        return json.dumps(serve(words[1].removeprefix(NAMESPACE), json.loads(given or "{}")))

    def _get(self, path: str, body: Json) -> Json:
        if not path:
            return {"metadata": {"uid": self.namespace_uid}}
        if path.startswith("/events"):
            return {"items": self.events}
        label, _, value = path.partition("labelSelector=")[2].partition("=")
        pods = self.pods.values()
        return {"items": [pod for pod in pods if not label or pod["metadata"]["labels"].get(label) == value]}

    def _create(self, path: str, pod: Json) -> Json:
        name = pod["metadata"]["name"]
        if name in self.pods:
            raise ExecutorError(f'Error from server (AlreadyExists): pods "{name}" already exists')
        pod["metadata"] |= {"uid": str(uuid.uuid4()), "creationTimestamp": "2027-01-01T00:00:00Z"}
        self.pods[name] = {**pod, "status": status("Pending")}
        return pod

    def _delete(self, path: str, options: Json) -> Json:
        name = path.removeprefix("/pods/")
        uid = self.pods[name]["metadata"]["uid"]
        if options.get("preconditions", {}).get("uid", uid) != uid:
            raise ExecutorError("Error from server (Conflict): Precondition failed")
        return self.pods.pop(name)


@pytest.fixture
def kubectl(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> FakeKubectl:
    fake = FakeKubectl()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(pod_events, "INTERVAL_S", 0)
    monkeypatch.setattr(kubectl_module, "output_of", fake.output_of)
    return fake


def connected(say=print, **spec: object) -> Kubernetes:
    """An executor whose template has these fields in its `spec`."""
    metadata = {"name": "train", "namespace": "ml"}
    template = {"kind": "Pod", "metadata": metadata, "spec": {"containers": [{"name": "main"}], **spec}}
    executor = Kubernetes(json.dumps(template), "train", 60, "nvidia.com/gpu", "logs", say)
    executor.connect()
    return executor


def launch_in(kubectl, recorded):
    """The launch whose pod is in a recorded state."""
    executor = connected()
    executor.start(JOB, SCOPE, Avoided())
    for part in ("metadata", "spec"):
        kubectl.only_pod[part] |= recorded[part]
    kubectl.only_pod["status"] = recorded["status"]
    kubectl.events = recorded.get("events", [])
    (launch,) = executor.launches(SCOPE, {})
    return launch


@pytest.mark.parametrize(
    ("name", "state", "words", "blame"),
    [
        ("unschedulable", "pending", "is pending", "unknown"),
        ("no image", "stuck", "ErrImageNeverPull", "unknown"),
        ("no Secret", "stuck", 'secret "misspelt" not found', "unknown"),
        ("running init container", "starting", "PodInitializing", "unknown"),
        ("failed init container", "ended", "in fetch: Error: no data set", "unknown"),
        ("running", "running", "has started", "unknown"),
        ("succeeded", "ended", "has exited with 0", "unknown"),
        ("failed", "ended", "has exited with 3: Error: no data", "unknown"),
        ("out of memory beside a sidecar", "ended", "out of memory (OOMKilled)", "unknown"),
        ("over an emptyDir's limit", "ended", 'evicted by the kubelet: Usage of EmptyDir volume "s"', "the job"),
        ("over its storage limit", "ended", "evicted by the kubelet: Pod ephemeral local storage", "the job"),
        ("node short of memory", "ended", "The node was low on resource: memory", "perhaps the job"),
        ("failed probe", "ended", "Liveness probe failed", "perhaps the job"),
        ("being drained", "leaving", "evicted (EvictionByEvictionAPI)", "outside"),
        ("drained", "ended", "evicted (EvictionByEvictionAPI)", "outside"),
        ("being deleted", "leaving", "its pod was deleted", "outside"),
        ("deleted", "ended", "has exited with 75", "unknown"),  # The dispatcher itself may have deleted it.
        ("node not ready", "running", "has started", "unknown"),
        ("being deleted on a lost node", "leaving", "lost its node", "outside"),
        ("node out of service", "missing", "lost its node", "outside"),
    ],
)
def test_a_recorded_pod(kubectl, name, state, words, blame):
    launch = launch_in(kubectl, RECORDED[name])
    assert (launch.state, launch.blame) == (state, blame) and words in launch.text


def test_only_the_pods_of_a_lost_node_are_unreachable():
    now = datetime.fromisoformat(RECORDED["being deleted"]["metadata"]["deletionTimestamp"]).timestamp()
    lost = ["node not ready", "being deleted on a lost node", "node out of service"]
    assert [name for name, pod in RECORDED.items() if is_unreachable(pod, now)] == lost
    assert is_unreachable(RECORDED["being deleted"], now + 61)  # It was not ready before, so only the time shows it.


@pytest.mark.parametrize(
    ("name", "may_get_cause"),
    [("running", 1), ("just failed", 1), ("failed beside a sidecar", 1), ("failed", 0), ("node not ready", 0)],
)
def test_a_cause_is_awaited_until_the_kubelet_has_finished_with_the_pod(kubectl, name, may_get_cause):
    assert launch_in(kubectl, RECORDED[name]).may_get_cause == may_get_cause


@pytest.mark.parametrize("seconds_later", [0, 1])
def test_a_long_pull_goes_on_after_a_volume_that_came_late(kubectl, seconds_later):
    pod = copy.deepcopy(RECORDED["no Secret"])
    pod["events"][-1]["lastTimestamp"] = "2027-01-01T00:00:00Z"
    pulling = {"type": "Normal", "reason": "Pulling", "lastTimestamp": f"2027-01-01T00:00:0{seconds_later}Z"}
    pod["events"].insert(0, pulling)
    launch = launch_in(kubectl, pod)
    assert launch.state == "starting" and "Pulling" in launch.text


def test_a_pod_whose_device_cannot_be_prepared_is_stuck(kubectl):
    pod = copy.deepcopy(RECORDED["no Secret"])
    pod["events"][-1]["reason"] = "FailedPrepareDynamicResources"
    launch = launch_in(kubectl, pod)
    assert launch.state == "stuck" and "FailedPrepareDynamicResources" in launch.text


@pytest.mark.parametrize("code", [1, 75, 137, 143])
def test_a_failed_probe_is_the_cause_of_any_exit_with_an_error(kubectl, code):
    pod = copy.deepcopy(RECORDED["failed probe"])
    pod["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"] = code
    assert "Liveness probe failed" in launch_in(kubectl, pod).cause


def test_a_probe_that_has_failed_without_stopping_the_job_is_no_cause(kubectl):
    pod = copy.deepcopy(RECORDED["failed probe"])
    pod["events"] = [event for event in pod["events"] if event["reason"] != "Killing"]
    assert launch_in(kubectl, pod).cause == ""


@pytest.mark.parametrize(
    ("pod", "state", "cause"),
    [
        (pod_with(status("Unknown", main=RUNNING)), "running", ""),
        (pod_with(status("Failed", reason="Terminated")), "ended", "its node was shut down (Terminated)"),
        # The job's container decides, whatever a sidecar does.
        (pod_with(status("Running", main=RUNNING, sidecar=KILLED)), "running", ""),
        (pod_with(status("Pending", main=RUNNING, sidecar=NO_IMAGE)), "running", ""),
        # A controller has marked these as failed. They may still run on their node, so their claims must stay.
        (pod_with(status("Failed", reason="NodeLost", main=RUNNING)), "missing", "lost its node (NodeLost)"),
        (pod_with(status("Failed"), is_deleted=True), "missing", "its pod was deleted"),
    ],
)
def test_a_state_that_the_rig_does_not_show(pod: Json, state: str, cause: str) -> None:
    assert (state_of(pod, "main")[0], cause_of(pod, "main").text) == (state, cause)


def test_a_created_pod_is_recognized_as_the_launch_of_its_job(kubectl: FakeKubectl) -> None:
    """Otherwise each pass would create another one."""
    connected().start(JOB, SCOPE, Avoided())
    (launch,) = connected().launches(SCOPE, {})
    assert (launch.job_id, launch.order, launch.state) == ("fit", 7, "pending")


def test_a_pod_claims_its_job_under_the_id_with_which_it_is_listed(kubectl: FakeKubectl) -> None:
    """Otherwise the holder of the claim would count as missing, and its job would be launched again while it runs."""
    connected().start(JOB, SCOPE, Avoided())
    (container,) = kubectl.only_pod["spec"]["containers"]
    (option,) = (word for word in container["command"] if word.startswith("--launch="))
    scope = json.loads(option.removeprefix("--launch="))["scope"]
    fields = {variable["name"]: variable["valueFrom"]["fieldRef"]["fieldPath"] for variable in container["env"]}
    part, field = fields["RAFTKV_POD_UID"].split(".")
    (launch,) = connected().launches(SCOPE, {})
    assert launch.id == launch_id_for(scope, kubectl.only_pod[part][field])


def test_two_dispatchers_create_one_pod_for_a_job(kubectl: FakeKubectl) -> None:
    for executor in (connected(), connected()):
        executor.start(JOB, SCOPE, Avoided())
    assert len(kubectl.pods) == 1


def test_the_pods_of_other_dispatchers_and_copies_of_a_pod_are_not_listed(kubectl: FakeKubectl) -> None:
    """The dispatcher would delete them. `kubectl debug --copy-to` makes such a copy."""
    executor = connected()
    executor.start(JOB, SCOPE, Avoided())
    own = kubectl.only_pod["metadata"]
    kubectl.pods["debug"] = copy.deepcopy(kubectl.only_pod)
    kubectl.pods["debug"]["metadata"] |= {"name": "debug", "uid": str(uuid.uuid4())}
    executor.start(JOB, "ffffffff", Avoided())
    assert [launch.handle for launch in executor.launches(SCOPE, {})] == [f"{own['name']}/{own['uid']}"]


def test_a_later_pod_with_the_same_name_is_another_launch(kubectl: FakeKubectl) -> None:
    """It may have started and claimed its job since the earlier one was listed."""
    executor = connected()
    executor.start(JOB, SCOPE, Avoided())
    (earlier,) = executor.launches(SCOPE, {})
    name, _ = kubectl.pods.popitem()
    connected().start(JOB, SCOPE, Avoided())
    with pytest.raises(ExecutorError, match="Conflict"):
        executor.remove(earlier.handle)
    (later,) = executor.launches(SCOPE, {})
    assert list(kubectl.pods) == [name]
    assert later.id != earlier.id
    executor.remove(later.handle)
    assert not kubectl.pods


@pytest.mark.parametrize(("container", "state"), [(CREATING, "stuck"), (RUNNING, "running")])
def test_a_new_template_replaces_only_pods_that_have_not_started(
    kubectl: FakeKubectl, container: Json, state: str
) -> None:
    connected().start(JOB, SCOPE, Avoided())
    kubectl.only_pod["status"] = status("Pending", main=container)
    assert [launch.state for launch in connected(priorityClassName="high").launches(SCOPE, {})] == [state]


@pytest.mark.parametrize(
    ("pod_status", "is_deleted"),
    [
        (status("Failed", main=KILLED), True),
        (status("Pending", main=CREATING), False),
        (status("Running", main=RUNNING), False),
        (status("Running", main=RUNNING, sidecar=KILLED), False),
        (status("Failed", reason="NodeLost", main=RUNNING), False),
    ],
)
def test_only_a_pod_whose_job_has_exited_is_given_up_for_the_quota(
    kubectl: FakeKubectl, pod_status: Json, is_deleted: bool
) -> None:
    executor = connected()
    executor.start(JOB, SCOPE, Avoided())
    kubectl.only_pod["status"] = pod_status
    (before,) = executor.launches(SCOPE, {})
    kubectl.refusals["create"] = "Error from server (Forbidden): exceeded quota: pods, requested: count/pods=1"
    with pytest.raises(ExecutorError, match="quota"):
        executor.start(Job("tune", "true"), SCOPE, Avoided())
    (after,) = executor.launches(SCOPE, {})
    assert not after.has_failure_log and (after != before) == is_deleted


def test_a_failure_of_kubectl_is_not_taken_for_an_empty_list(kubectl: FakeKubectl) -> None:
    executor = connected()
    kubectl.refusals["get"] = "Unable to connect to the server"
    with pytest.raises(ExecutorError, match="Unable to connect"):
        executor.launches(SCOPE, {})


def test_the_empty_list_of_another_cluster_is_refused(kubectl: FakeKubectl) -> None:
    """After `kubectl config use-context`, the pods still run in the first cluster."""
    executor = connected()
    assert executor.launches(SCOPE, {}) == []
    kubectl.namespace_uid = "second"
    with pytest.raises(ExecutorError, match="another cluster"):
        executor.launches(SCOPE, {})


def test_the_kubelet_never_restarts_a_job(kubectl: FakeKubectl) -> None:
    """Kubernetes' default is Always."""
    connected().start(JOB, SCOPE, Avoided())
    assert kubectl.only_pod["spec"]["restartPolicy"] == "Never"
    with pytest.raises(Unusable, match="restartPolicy"):
        connected(restartPolicy="OnFailure")


@pytest.mark.parametrize(("spec", "grace_s"), [({}, 30), ({"terminationGracePeriodSeconds": 600}, 600)])
def test_the_grace_period_is_that_of_the_template(kubectl: FakeKubectl, spec: Json, grace_s: int) -> None:
    """A missing pod keeps its claim for this time, because it may still be saving."""
    assert connected(**spec).grace_s == grace_s


def test_the_deadline_of_a_pod_leaves_time_to_start_and_to_save(kubectl: FakeKubectl) -> None:
    """The kubelet counts the time for images too, and would stop the job before the template's limit."""
    connected(activeDeadlineSeconds=100, terminationGracePeriodSeconds=600).start(JOB, SCOPE, Avoided())
    assert kubectl.only_pod["spec"]["activeDeadlineSeconds"] == 100 + 600 + kubernetes.START_S_MAX


def test_the_namespace_is_the_controller_of_a_pod(kubectl):
    """`kubectl drain` asks for a controller. Any other owner could be deleted, and the pod with it."""
    connected().start(JOB, SCOPE, Avoided())
    owner = {"apiVersion": "v1", "kind": "Namespace", "name": "ml", "uid": "first", "controller": True}
    assert kubectl.only_pod["metadata"]["ownerReferences"] == [owner]


def test_each_missing_right_is_named_once_and_used_when_it_is_granted(kubectl):
    kubectl.forbidden, said = ["/log", "/events"], []
    executor = connected(said.append)
    executor.survey()
    executor.start(JOB, SCOPE, Avoided())
    assert [text.partition("lacks ")[2].partition(",")[0] for text in said] == ["`get` on pods/log", "`list` on events"]
    assert '"logs": ""' in kubectl.only_pod["spec"]["containers"][0]["command"][-1]
    kubectl.forbidden = []
    executor.survey()
    assert (executor.why_no_logs, len(said)) == ("", 2)


def test_a_folder_that_cannot_be_written_costs_only_the_output(kubectl):
    Path("logs").touch()
    assert "choose --logs" in connected().why_no_logs


def test_a_pod_stays_away_from_nodes_in_each_alternative_of_its_template(kubectl):
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    executor = connected(affinity={"nodeAffinity": {required: {"nodeSelectorTerms": [{"a": 1}, {"b": 2}]}}})
    avoided = Avoided(["n0", "A worker's name"], ["n1"])
    executor.start(JOB, SCOPE, avoided)
    not_n0, not_n1 = (
        {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [n]}]} for n in ("n0", "n1")
    )
    assert kubectl.only_pod["spec"]["affinity"]["nodeAffinity"] == {
        required: {"nodeSelectorTerms": [{"a": 1} | not_n0, {"b": 2} | not_n0]},
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": not_n1}],
    }
    (launch,) = executor.launches(SCOPE, {})
    assert not executor.adjust(launch, JOB, avoided._replace(failing=[])) and kubectl.pods
    assert executor.adjust(launch, JOB, Avoided()) and not kubectl.pods


def test_a_preference_for_interactive_deletion_is_overridden_only_where_kubectl_has_it(monkeypatch):
    def output_of(*words, given):
        calls.append("--interactive=false" in words)
        if words[1] == "delete" and not calls[-1]:
            raise ExecutorError("error: --interactive can not be used with --raw")
        return "{}"

    calls = []
    monkeypatch.setattr(kubectl_module, "output_of", output_of)
    assert [kubectl_module.request(verb, "/pods/a") for verb in ("get", "delete")] == [{}, {}]
    assert calls == [False, False, True]
