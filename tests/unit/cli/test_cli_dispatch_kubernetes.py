"""How `job dispatch kubernetes` reads, creates and deletes pods, with kubectl replaced by a namespace in memory.

The dispatcher frees the claim of a launch that has ended or is not listed, and removes launches that have not started.
So a wrong state here runs a job twice, or stops a running one. tests/kubernetes has the tests with a real cluster.
"""

import copy
import json
import uuid

import pytest

from raftkv.jobs.model.job import Job
from raftkv_cli.jobs.dispatch import kubernetes
from raftkv_cli.jobs.dispatch.executor import Avoided, ExecutorError, Unusable
from raftkv_cli.jobs.dispatch.kubernetes import Json, Kubernetes, launch_id_for, state_of

SCOPE = "0123abcd"
JOB = Job("fit", "true", order=7)
NAMESPACE = "/api/v1/namespaces/ml"

# The states of a container.
CREATING: Json = {"waiting": {"reason": "ContainerCreating"}}
NO_IMAGE: Json = {"waiting": {"reason": "ImagePullBackOff"}}
RUNNING: Json = {"running": {}}
SUCCEEDED: Json = {"terminated": {"exitCode": 0}}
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

    @property
    def only_pod(self) -> Json:
        (pod,) = self.pods.values()
        return pod

    def output_of(self, program: str, verb: str, *words: str, given: str) -> str:
        if verb in self.refusals:
            raise ExecutorError(self.refusals[verb])
        if "--dry-run=client" in words or "dryRun=All" in words[1]:
            return given
        serve = {"get": self._get, "create": self._create, "delete": self._delete}[verb]
        return json.dumps(serve(words[1].removeprefix(NAMESPACE), json.loads(given or "{}")))

    def _get(self, path: str, body: Json) -> Json:
        if not path:
            return {"metadata": {"uid": self.namespace_uid}}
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
def kubectl(monkeypatch: pytest.MonkeyPatch) -> FakeKubectl:
    fake = FakeKubectl()
    monkeypatch.setattr(kubernetes, "output_of", fake.output_of)
    return fake


def connected(**spec: object) -> Kubernetes:
    """An executor whose template has these fields in its `spec`."""
    metadata = {"name": "train", "namespace": "ml"}
    template = {"kind": "Pod", "metadata": metadata, "spec": {"containers": [{"name": "main"}], **spec}}
    executor = Kubernetes(json.dumps(template), "train", 60, "nvidia.com/gpu")
    executor.connect()
    return executor


@pytest.mark.parametrize(
    ("pod", "state", "cause"),
    [
        (pod_with(status("Pending"), node=""), "pending", ""),
        (pod_with(status("Pending", main=CREATING)), "starting", ""),
        (pod_with(status("Pending", main=NO_IMAGE)), "stuck", ""),
        (pod_with(status("Running", main=RUNNING)), "running", ""),
        (pod_with(status("Unknown", main=RUNNING)), "running", ""),
        (pod_with(status("Running", main=RUNNING), is_deleted=True), "leaving", ""),
        (pod_with(status("Succeeded", main=SUCCEEDED)), "ended", ""),
        (pod_with(status("Failed", reason="Evicted")), "ended", "evicted (Evicted)"),
        # The job's container decides, whatever a sidecar does.
        (pod_with(status("Running", main=RUNNING, sidecar=KILLED)), "running", ""),
        (pod_with(status("Pending", main=RUNNING, sidecar=NO_IMAGE)), "running", ""),
        (pod_with(status("Running", main=KILLED, sidecar=RUNNING)), "ended", "out of memory (OOMKilled)"),
        # A controller has marked these as failed. They may still run on their node, so their claims must stay.
        (pod_with(status("Failed", reason="NodeLost", main=RUNNING)), "missing", "lost its node (NodeLost)"),
        (pod_with(status("Failed"), is_deleted=True), "missing", ""),
    ],
)
def test_the_state_of_a_pod(pod: Json, state: str, cause: str) -> None:
    found_state, _, found_cause = state_of(pod, "main")
    assert (found_state, found_cause) == (state, cause)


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
def test_only_a_pod_whose_job_has_exited_is_deleted_for_the_quota(
    kubectl: FakeKubectl, pod_status: Json, is_deleted: bool
) -> None:
    executor = connected()
    executor.start(JOB, SCOPE, Avoided())
    kubectl.only_pod["status"] = pod_status
    executor.launches(SCOPE, {})
    kubectl.refusals["create"] = "Error from server (Forbidden): exceeded quota: pods, requested: count/pods=1"
    with pytest.raises(ExecutorError, match="quota"):
        executor.start(Job("tune", "true"), SCOPE, Avoided())
    assert len(kubectl.pods) == (0 if is_deleted else 1)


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
