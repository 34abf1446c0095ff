"""Launches as plain pods, because a Job would add retries of its own."""

import copy
import itertools
import json
import math
import os
import re
import tempfile
import time
from typing import Callable, Final, Mapping, NamedTuple

from raftkv.jobs.model.job import Job
from raftkv.jobs.model.resources import user_resources
from raftkv.jobs.placement.dispatchers import link_to_pod
from raftkv_cli.jobs.dispatch import pod_status
from raftkv_cli.jobs.dispatch.executor import Assignment, Avoided, Demand, ExecutorError, Site, claim_words, digest
from raftkv_cli.jobs.dispatch.kubectl import Json, kubectl, request
from raftkv_cli.jobs.dispatch.pod_events import PodEvents
from raftkv_cli.jobs.dispatch.rule import Launch
from raftkv_cli.jobs.scripts.checks import why_only_for_slurm
from raftkv_cli.jobs.scripts.unusable import Unusable, check_script

LABEL: Final = "raftkv/dispatcher"
ANNOTATION: Final = "raftkv/job"
FIELDS: Final = {
    "RAFTKV_POD_NODE": "spec.nodeName",
    "RAFTKV_POD_NAME": "metadata.name",
    "RAFTKV_POD_UID": "metadata.uid",
}
STEM_CHARACTERS_MAX: Final = 36
"""Leaves room for two digests and a number in a host name of 63 characters."""
START_S_MAX: Final = 3600
"""What a pod's deadline allows for its images and init containers. The launch itself enforces the template's limit."""
NODES_MAX: Final = 1000
"""So many nodes are remembered. An autoscaler makes new names without end."""
NO_RIGHT_TO_LOGS: Final = "its Role lacks `get` on pods/log, so `raftkv job logs` does not have the output of pods"
NO_RIGHT_TO_EVENTS: Final = "its Role lacks `list` on events, so jobs do not show a failed mount or a failed probe"
_PASSING: Final = re.compile(
    r"connection|Unable to connect|timed out|timeout|ServiceUnavailable|InternalError|TooManyRequests", re.IGNORECASE
)
_NODE_NAME: Final = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")


class Mark(NamedTuple):
    """The value of ANNOTATION, as a list in JSON. Pods outlast an upgrade of the dispatcher, so fields stay."""

    name: str = ""
    job_id: str = ""
    order: int = 0
    container: str = ""
    version: str = ""
    drained: str = ""
    """A digest of the drained nodes that the pod stays away from, or "" for none."""


def mark_of(pod: Json) -> Mark:
    """Its `name` is not that of the pod if somebody has copied the pod to debug it, or has changed the annotation."""
    try:
        return Mark(*json.loads(pod["metadata"]["annotations"][ANNOTATION])[: len(Mark._fields)])
    except (LookupError, ValueError, TypeError):
        return Mark()


def launch_id_for(scope: str, pod_uid: str) -> str:
    """Names recur, so a pod is known by its UID. Half of it leaves room for the node in the name of a worker."""
    return f"{scope}/{pod_uid[:18]}"


class Kubernetes:
    def __init__(
        self, template: str, queue: str, ttl_s: float, gpu_resource: str, logs: str, say: Callable[[str], None]
    ) -> None:
        """`logs` is the folder for the copies of the pods' output."""
        self.grace_s = 0.0
        self.site = Site(has_all_nodes=False, cause_of_absence=pod_status.DELETED, has_answering_launches=True)
        self.logs = logs
        self.why_no_logs = ""
        self.namespace = ""
        """The path of the namespace in the API."""
        self._say = say
        self._lacks: set[str] = set()
        self._text = template
        self._queue = queue
        self._ttl_s = ttl_s
        self._units = {"gpu": (gpu_resource, 1, ""), "cpu": ("cpu", 1000, "m"), "mem_gb": ("memory", 1024, "Mi")}
        self.version = digest(template, gpu_resource)
        self._template: Json = {}
        self._namespace_uid = ""
        self._names: set[str] = set()
        self._kept: list[str] = []
        """The handles of the failed pods, oldest first."""
        self._unwanted: set[str] = set()
        """The handles of the failed pods that have to make room for others."""
        self._marks: dict[str, Mark] = {}
        """The mark of each listed pod, by its handle."""
        self._events = PodEvents()

    def connect(self) -> str:
        try:
            self._read_template()
            self._namespace_uid = self._read_namespace_uid()
            self.launches("none", {})
            self._create(self._pod_for(Job("check", ""), "none", f"{self._stem}-check", Avoided()), "&dryRun=All")
        except ExecutorError as error:
            if _PASSING.search(str(error)):
                raise
            if not (self._namespace_uid and "quota" in str(error)):  # A job's resources may satisfy it.
                raise Unusable(str(error)) from None
        self.survey()
        return self._namespace_uid

    def _read_template(self) -> None:
        pod = kubectl("create", "--dry-run=client", "--validate=false", "-o=json", "-f", "-", given=self._text)
        try:
            if pod["kind"] != "Pod":
                raise Unusable(f"it must be one Pod, and is a {pod['kind']}")
            self._template = pod
            self.namespace = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
            self.grace_s = float(pod["spec"].get("terminationGracePeriodSeconds", 30))
            self._pod_for(Job("check", ""), "none", self._stem, Avoided(["a"], ["b"]))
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
        return str(request("get", self.namespace)["metadata"]["uid"])

    def survey(self) -> None:
        """Finds out what the dispatcher has to do without, and says each such thing once. Jobs run anyway."""
        why_no_logs = NO_RIGHT_TO_LOGS if self._is_forbidden(f"pods/{self._stem}-check/log") else ""
        why_no_events = NO_RIGHT_TO_EVENTS if self._is_forbidden("events?limit=1") else ""
        why_no_folder = ""
        try:
            os.makedirs(self.logs, exist_ok=True)
            tempfile.TemporaryFile(dir=self.logs).close()
        except OSError as error:
            why_no_folder = f"it cannot keep the output of pods in {self.logs}, so choose --logs: {error.strerror}"
        lacks = {why_no_logs, why_no_events, why_no_folder} - {""}
        for lack in sorted(lacks - self._lacks):
            self._say(f"the dispatcher runs jobs, but {lack}")
        self._lacks = lacks
        self.why_no_logs = why_no_logs or why_no_folder

    def _is_forbidden(self, path: str) -> bool:
        try:
            request("get", f"{self.namespace}/{path}")
        except ExecutorError as error:
            if "(Forbidden)" in str(error):
                return True
            if "(NotFound)" not in str(error):
                raise
        return False

    def demand(self, job: Job) -> Demand:
        if not self._container.get("command"):
            check_script(job.payload)
            if problem := why_only_for_slurm(job):
                raise Unusable(problem)
        return Demand()

    def launches(self, scope: str, holders: Mapping[str, str]) -> list[Launch]:
        listed = request("get", f"{self.namespace}/pods?labelSelector={LABEL}={scope}")["items"]
        if not listed and self._read_namespace_uid() != self._namespace_uid:  # as after `kubectl config use-context`
            raise ExecutorError(
                "kubectl now reaches another cluster or namespace: switch kubectl back, or restart the dispatcher"
            )
        pods = [pod for pod in listed if mark_of(pod).name == pod["metadata"]["name"]]
        pods.sort(key=lambda pod: (pod["metadata"]["creationTimestamp"], pod["metadata"]["name"]))
        if NO_RIGHT_TO_EVENTS not in self._lacks:
            self._events.read(self.namespace, {pod["metadata"]["uid"]: (pod, mark_of(pod).container) for pod in pods})
        found = [self._launch_of(pod, scope) for pod in pods]
        self._names = {pod["metadata"]["name"] for pod in listed}
        self._marks = {launch.handle: mark_of(pod) for launch, pod in zip(found, pods, strict=True)}
        self._kept = [launch.handle for launch in found if launch.has_failure_log and launch.handle]
        self._unwanted &= self._marks.keys()
        if new := {pod["spec"].get("nodeName") for pod in pods}.difference(self.site.nodes, [None, ""]):
            self.site = self.site._replace(nodes=[*self.site.nodes, *sorted(new)][-NODES_MAX:])
        return found

    def _launch_of(self, pod: Json, scope: str) -> Launch:
        meta, mark = pod["metadata"], mark_of(pod)
        state, text = pod_status.state_of(pod, mark.container)
        is_stuck, event = self._events.why_starting(meta["uid"])
        state, text = ("stuck", f"cannot start{event}") if is_stuck else (state, text + event)
        if state in ("pending", "starting") and mark.version != self.version:
            state, text = "stuck", f"has an older template, and {text}"
        cause = pod_status.cause_of(pod, mark.container)
        cause = cause if cause.text else self._events.cause_of(meta["uid"])
        has_failure_log, last_words = pod_status.log_of(pod, mark.container)
        is_unreachable = state != "ended" and pod_status.is_unreachable(pod, time.time())
        handle = "" if "deletionTimestamp" in meta else f"{mark.name}/{meta['uid']}"
        return Launch(
            launch_id_for(scope, meta["uid"]),
            mark.job_id,
            mark.order,
            state,
            ": ".join(filter(None, (cause.text, f"pod {mark.name} {text}"))),
            cause.text or last_words,
            handle=handle,
            has_failure_log=has_failure_log and handle not in self._unwanted,
            blame=cause.blame,
            may_get_cause=not is_unreachable and pod_status.may_get_cause(pod, mark.container),
            is_unreachable=is_unreachable,
            link=link_to_pod(mark.name),
        )

    def start(self, job: Job, scope: str, avoided: Avoided) -> None:
        # Two dispatchers choose the same name, so only one pod is made.
        stem = f"{self._stem}-{scope}-{digest(job.id, job.order, job.attempt, job.returns)}"
        name = next(name for number in itertools.count() if (name := f"{stem}-{number}") not in self._names)
        try:
            self._create(self._pod_for(job, scope, name, avoided))
        except ExecutorError as error:
            if "count/pods" in str(error) and self._kept:  # This quota counts failed pods, and work goes before logs.
                self._unwanted.add(self._kept.pop(0))
            raise

    def adjust(self, launch: Launch, job: Job, avoided: Avoided) -> bool:
        """The affinity of a pod cannot be changed, so the next pass creates another one."""
        if is_outdated := bool(launch.handle) and self._marks[launch.handle].drained != _digest_of_drains(avoided):
            self.remove(launch.handle)
        return is_outdated

    def _create(self, pod: Json, options: str = "") -> None:
        try:
            request("create", f"{self.namespace}/pods?fieldValidation=Strict{options}", pod)
        except ExecutorError as error:
            if "(AlreadyExists)" not in str(error):
                raise

    def remove(self, handle: str) -> None:
        name, uid = handle.split("/")
        try:
            request("delete", f"{self.namespace}/pods/{name}", {"preconditions": {"uid": uid}})
        except ExecutorError as error:
            if "(NotFound)" not in str(error):
                raise

    def _pod_for(self, job: Job, scope: str, name: str, avoided: Avoided) -> Json:
        pod = copy.deepcopy(self._template)
        meta = pod["metadata"]
        spec = pod["spec"]
        container = spec["containers"][0]
        meta["name"] = name
        meta.setdefault("labels", {})[LABEL] = scope
        mark = Mark(name, job.id, job.order, container["name"], self.version, _digest_of_drains(avoided))
        meta.setdefault("annotations", {})[ANNOTATION] = json.dumps(mark)
        # `kubectl drain` refuses pods without a controller, and the garbage collector deletes the pods of an owner that
        # is gone. Only the namespace cannot be deleted without them. The cluster autoscaler does not know this kind of
        # controller, so by default it does not stop a job to save a node.
        if not any(owner.get("controller") for owner in meta.setdefault("ownerReferences", [])):
            namespace = {"apiVersion": "v1", "kind": "Namespace", "name": meta["namespace"], "uid": self._namespace_uid}
            meta["ownerReferences"].append(namespace | {"controller": True})
        _keep_away(spec, avoided)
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
        logs = "" if self.why_no_logs else self.logs
        assignment = Assignment("kubernetes", scope, job.order, self.grace_s, limit_s, logs)
        work = container.get("command", []) + container.pop("args", [])
        container["command"] = [
            *("env", "--block-signal=TERM"),  # Process 1 would lose a signal that arrives while Python starts.
            # The kubelet would expand $(NAME) in an id.
            *(word.replace("$", "$$") for word in claim_words(job, self._queue, self._ttl_s, assignment)),
            *(["--", *work] if work else []),
        ]
        return pod


def _digest_of_drains(avoided: Avoided) -> str:
    return digest(sorted(avoided.drained)) if avoided.drained else ""


def _keep_away(spec: Json, avoided: Avoided) -> None:
    """Adds to a pod's node affinity. The API refuses a text that is no node's name, and several names in one rule."""
    drained, failing = (
        [
            {"key": "metadata.name", "operator": "NotIn", "values": [name]}
            for name in names
            if _NODE_NAME.fullmatch(name)
        ]
        for names in avoided
    )
    if not (drained or failing):
        return
    affinity = spec.setdefault("affinity", {}).setdefault("nodeAffinity", {})
    if drained:
        required = affinity.setdefault("requiredDuringSchedulingIgnoredDuringExecution", {"nodeSelectorTerms": [{}]})
        for alternative in required["nodeSelectorTerms"]:
            alternative.setdefault("matchFields", []).extend(drained)
    if failing:
        preference = {"weight": 100, "preference": {"matchFields": failing}}
        affinity.setdefault("preferredDuringSchedulingIgnoredDuringExecution", []).append(preference)
