"""Launches as bare pods, because a Job would add retries of its own.

kubectl brings YAML and every kind of login. Apart from the template, it only carries the API's own JSON, so its version
does not matter. Its option --request-timeout would disable the login inside a cluster.
"""

import copy
import itertools
import json
import math
import re
from typing import Any, Final, Mapping

from raftkv.common.exit_codes import SAVED
from raftkv.jobs.model.job import Job
from raftkv.jobs.model.options import user_resources
from raftkv_cli.jobs.dispatch.executor import (
    Assignment,
    Avoided,
    Demand,
    ExecutorError,
    Site,
    Unusable,
    check_script,
    claim_words,
    digest,
    output_of,
)
from raftkv_cli.jobs.dispatch.rule import Launch, State

LABEL: Final = "raftkv/dispatcher"
ANNOTATION: Final = "raftkv/job"
FIELDS: Final = {
    "RAFTKV_POD_NODE": "spec.nodeName",
    "RAFTKV_POD_NAME": "metadata.name",
    "RAFTKV_POD_UID": "metadata.uid",
}
STEM_CHARACTERS_MAX: Final = 36
"""Leaves room for two digests and a number in a host name of 63 characters."""
MESSAGE_CHARACTERS_MAX: Final = 600
LAST_LINE_CHARACTERS_MAX: Final = 120
START_S_MAX: Final = 3600
"""What a pod's deadline allows for its images and init containers. The launch itself enforces the template's limit."""
CAUSES: Final = {
    "OOMKilled": "out of memory",
    "DeadlineExceeded": "out of time",
    "PreemptionByScheduler": "preempted",
    "Preempting": "preempted",
    "DeletionByTaintManager": "lost its node",
    "DeletionByPodGC": "lost its node",
    "NodeLost": "lost its node",
    "Evicted": "evicted",
    "EvictionByEvictionAPI": "evicted",
    "TerminationByKubelet": "evicted",
}
OUTSIDE_CAUSES: Final = ("(PreemptionByScheduler)", "(Preempting)", "(EvictionByEvictionAPI)")
"""The job itself can cause the others, as with a full disk."""
_STARTING: Final = ("ContainerCreating", "PodInitializing", "")
_PASSING: Final = re.compile(
    r"connection|Unable to connect|timed out|timeout|ServiceUnavailable|InternalError|TooManyRequests", re.IGNORECASE
)

Json = dict[str, Any]


def launch_id_for(scope: str, pod_uid: str) -> str:
    """Names recur, so a pod is known by its UID. Half of it leaves room for the node in the name of a worker."""
    return f"{scope}/{pod_uid[:18]}"


def _kubectl(*words: str, given: str = "") -> Json:
    try:
        output = output_of("kubectl", *words, given=given)
    except ExecutorError as error:
        # The time in a log line would make each repetition of an error a new reason.
        raise ExecutorError(re.sub(r"[EWI]\d{4} [\d:.]+ \d+ \S+\] ", "", str(error))) from None
    try:
        return dict(json.loads(output))
    except (ValueError, TypeError):
        raise ExecutorError(f"there must be exactly one object, but kubectl has printed {output[:100]!r}") from None


class Kubernetes:
    def __init__(self, template: str, queue: str, ttl_s: float, gpu_resource: str) -> None:
        self.grace_s = 0.0
        self.site = Site()
        self._text = template
        self._queue = queue
        self._ttl_s = ttl_s
        self._units = {"gpu": (gpu_resource, 1, ""), "cpu": ("cpu", 1000, "m"), "mem_gb": ("memory", 1024, "Mi")}
        self.version = digest(template, gpu_resource)
        self._template: Json = {}
        self._namespace = ""
        self._namespace_uid = ""
        self._names: set[str] = set()
        self._kept: list[str] = []
        """The handles of the failed pods, oldest first."""

    def connect(self) -> str:
        try:
            self._read_template()
            self._namespace_uid = self._read_namespace_uid()
            self.launches("none", {})
            self._create(self._pod_for(Job("check", ""), "none", f"{self._stem}-check"), "&dryRun=All")
        except ExecutorError as error:
            if _PASSING.search(str(error)):
                raise
            if not (self._namespace_uid and "quota" in str(error)):  # A job's resources may satisfy it.
                raise Unusable(str(error)) from None
        return self._namespace_uid

    def _read_template(self) -> None:
        pod = _kubectl("create", "--dry-run=client", "--validate=false", "-o=json", "-f", "-", given=self._text)
        try:
            if pod["kind"] != "Pod":
                raise Unusable(f"it must be one Pod, and is a {pod['kind']}")
            self._template = pod
            self._namespace = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
            self.grace_s = float(pod["spec"].get("terminationGracePeriodSeconds", 30))
            self._pod_for(Job("check", ""), "none", self._stem)
        except (LookupError, TypeError, ValueError, AttributeError):
            raise Unusable("it must be one valid Pod, with a name and a named container") from None
        if pod["spec"].get("restartPolicy", "Never") != "Never":
            raise Unusable("its restartPolicy must be Never, because raftkv counts the attempts")
        if "$(RAFTKV_JOB" in json.dumps(self._container):
            raise Unusable(
                "Kubernetes cannot expand the job's variables: use `sh -c` and $RAFTKV_JOB, without brackets"
            )
        if self._container.get("args") and not self._container.get("command"):
            raise Unusable(
                "its first container has `args`, so it needs a `command`: the image's ENTRYPOINT is not used"
            )

    @property
    def _container(self) -> Json:
        return dict(self._template["spec"]["containers"][0])

    @property
    def _stem(self) -> str:
        meta = self._template["metadata"]
        return str(meta.get("name") or meta["generateName"])[:STEM_CHARACTERS_MAX].rstrip("-.")

    def _read_namespace_uid(self) -> str:
        return str(_kubectl("get", "--raw", self._namespace)["metadata"]["uid"])

    def survey(self) -> None:
        """The dispatcher's Role cannot read nodes."""

    def demand(self, job: Job) -> Demand:
        if not self._container.get("command"):
            check_script(job.payload)
        return Demand()

    def launches(self, scope: str, holders: Mapping[str, str]) -> list[Launch]:
        pods = _kubectl("get", "--raw", f"{self._namespace}/pods?labelSelector={LABEL}={scope}")["items"]
        if not pods and self._read_namespace_uid() != self._namespace_uid:  # as after `kubectl config use-context`
            raise ExecutorError("kubectl now reaches another cluster or namespace: restore it, or start again")
        found = []
        for pod in sorted(pods, key=lambda pod: (pod["metadata"]["creationTimestamp"], pod["metadata"]["name"])):
            meta = pod["metadata"]
            try:
                name, job_id, order, container, version, *_ = json.loads(meta["annotations"][ANNOTATION])
            except (LookupError, ValueError, TypeError):
                continue
            if name != meta["name"]:  # Somebody has copied a pod to debug it.
                continue
            state, text, cause = state_of(pod, container)
            if state in ("pending", "starting") and version != self.version:
                state = "stuck"
                text = f"has an older template, and {text}"
            has_failure_log, last_words = _log_of(pod, container)
            found.append(
                Launch(
                    launch_id_for(scope, meta["uid"]),
                    job_id,
                    order,
                    state,
                    ": ".join(filter(None, (cause, f"pod {name} {text}"))),
                    cause or last_words,
                    handle="" if "deletionTimestamp" in meta else f"{name}/{meta['uid']}",
                    has_failure_log=has_failure_log,
                    is_cause_outside=cause.endswith(OUTSIDE_CAUSES),
                )
            )
        self._names = {pod["metadata"]["name"] for pod in pods}
        self._kept = [launch.handle for launch in found if launch.has_failure_log and launch.handle]
        return found

    def start(self, job: Job, scope: str, avoided: Avoided) -> None:
        # Two dispatchers choose the same name, so only one pod is made.
        stem = f"{self._stem}-{scope}-{digest(job.id, job.order, job.attempt, job.returns)}"
        name = next(name for number in itertools.count() if (name := f"{stem}-{number}") not in self._names)
        try:
            self._create(self._pod_for(job, scope, name))
        except ExecutorError as error:
            if "count/pods" in str(error) and self._kept:  # This quota counts failed pods, and work goes before logs.
                self.remove(self._kept.pop(0))
            raise

    def adjust(self, launch: Launch, job: Job, avoided: Avoided) -> bool:
        return False

    def _create(self, pod: Json, options: str = "") -> None:
        url = f"{self._namespace}/pods?fieldValidation=Strict{options}"
        try:
            _kubectl("create", "--raw", url, "-f", "-", given=json.dumps(pod))
        except ExecutorError as error:
            if "(AlreadyExists)" not in str(error):
                raise

    def remove(self, handle: str) -> None:
        name, uid = handle.split("/")
        options = json.dumps({"preconditions": {"uid": uid}})
        try:
            _kubectl("delete", "--raw", f"{self._namespace}/pods/{name}", "-f", "-", given=options)
        except ExecutorError as error:
            if "(NotFound)" not in str(error):
                raise

    def _pod_for(self, job: Job, scope: str, name: str) -> Json:
        pod = copy.deepcopy(self._template)
        meta = pod["metadata"]
        spec = pod["spec"]
        container = spec["containers"][0]
        meta["name"] = name
        meta.setdefault("labels", {})[LABEL] = scope
        mark = [name, job.id, job.order, container["name"], self.version]
        meta.setdefault("annotations", {})[ANNOTATION] = json.dumps(mark)
        spec["restartPolicy"] = "Never"
        if "serviceAccountName" not in spec:
            spec.setdefault("automountServiceAccountToken", False)
        # The kubelet's SIGTERM at a deadline looks like an eviction, so a hung job would run again for ever.
        if limit_s := spec.get("activeDeadlineSeconds", 0):
            spec["activeDeadlineSeconds"] = limit_s + int(self.grace_s) + START_S_MAX
        for each in [container, *spec.get("initContainers", [])]:
            each.setdefault("terminationMessagePolicy", "FallbackToLogsOnError")
        for variable, field in FIELDS.items():
            container.setdefault("env", []).append({"name": variable, "valueFrom": {"fieldRef": {"fieldPath": field}}})
        for (resource, amount), side in itertools.product(
            user_resources(job.resources).items(), ("requests", "limits")
        ):
            key, factor, unit = self._units[resource]
            container.setdefault("resources", {}).setdefault(side, {})[key] = f"{math.ceil(amount * factor)}{unit}"
        assignment = Assignment("kubernetes", scope, job.order, self.grace_s, limit_s)
        work = container.get("command", []) + container.pop("args", [])
        container["command"] = [
            *("env", "--block-signal=TERM"),  # Process 1 would lose a signal that arrives while Python starts.
            # The kubelet would expand $(NAME) in an id.
            *(word.replace("$", "$$") for word in claim_words(job, self._queue, self._ttl_s, assignment)),
            *(["--", *work] if work else []),
        ]
        return pod


def state_of(pod: Json, container: str) -> tuple[State, str, str]:
    """The state, text and cause of a launch. The job's container decides, because a sidecar keeps a pod running."""
    status = pod["status"]
    containers = status.get("initContainerStatuses", []) + status.get("containerStatuses", [])
    states = {each["name"]: each.get("state", {}) for each in containers}
    own = states.get(container, {})
    end = own.get("terminated", {})
    notable = {("PodScheduled", "False"), ("DisruptionTarget", "True")}
    parts = [status, *(each for each in status.get("conditions", []) if (each["type"], each["status"]) in notable)]
    why = _details(*parts)
    cause = next((f"{CAUSES[r]} ({r})" for part in (end, *parts) if (r := part.get("reason")) in CAUSES), "")
    is_deleted = "deletionTimestamp" in pod["metadata"]
    if end:
        return "ended", f"has exited with {end['exitCode']}{why}{_details(end)}", cause
    if status.get("phase") == "Failed":
        if is_deleted or "running" in own:  # A controller says so, and not the node, where the pod may still run.
            return "missing", f"was given up{why}", cause
        ends = {name: each["terminated"] for name, each in states.items() if each.get("terminated", {}).get("exitCode")}
        return "ended", f"has failed{why}" + "".join(f" in {name}{_details(end)}" for name, end in ends.items()), cause
    if is_deleted:
        return "leaving", f"is being deleted{why}", cause
    if "running" in own:
        return "running", "has started", ""
    waits = [each["waiting"] for each in states.values() if "waiting" in each]
    if stuck := [wait for wait in waits if wait.get("reason", "") not in _STARTING]:
        return "stuck", f"cannot start{_details(*stuck)}", ""
    state: State = "starting" if pod["spec"].get("nodeName") else "pending"
    return state, f"is {state}{why}{_details(own.get('waiting', {}))}", ""


def _log_of(pod: Json, container: str) -> tuple[bool, str]:
    """Whether a pod is worth keeping for its log. If a sidecar prevents that, also the last line of that log."""
    states = {each["name"]: each.get("state", {}) for each in pod["status"].get("containerStatuses", [])}
    end = states.get(container, {}).get("terminated", {})
    if end.get("exitCode", 0) in (0, SAVED):
        return False, ""
    if any("running" in state for state in states.values()):
        return False, end.get("message", "").strip().rpartition("\n")[2][:LAST_LINE_CHARACTERS_MAX]
    return True, ""


def _details(*parts: Json) -> str:
    """The reasons and messages of these parts of a status. Of a log, the end matters."""
    texts = (part[key] for part in parts for key in ("reason", "message") if part.get(key))
    return "".join(f": {' '.join(text.split())[-MESSAGE_CHARACTERS_MAX:]}" for text in texts)
