"""What the status of a pod says about its launch. There is no I/O here.

The job's container decides, because a sidecar keeps a pod running.
"""

from datetime import datetime
from typing import Final, NamedTuple

from raftkv.common.exit_codes import SAVED
from raftkv.jobs.model.run_ends import Blame
from raftkv_cli.jobs.dispatch.kubectl import Json
from raftkv_cli.jobs.dispatch.rule import State

MESSAGE_CHARACTERS_MAX: Final = 600
LAST_LINE_CHARACTERS_MAX: Final = 120
OVERDUE_S: Final = 60
"""A kubelet that has not stopped a deleted pod this long after its grace period counts as unreachable."""
DELETED: Final = "its pod was deleted"
_CAUSES: Final[dict[str, tuple[str, Blame]]] = {
    "OOMKilled": ("out of memory", "unknown"),
    "DeadlineExceeded": ("out of time", "unknown"),
    "PreemptionByScheduler": ("preempted", "outside"),
    "Preempting": ("preempted", "outside"),
    "DeletionByTaintManager": ("lost its node", "outside"),
    "DeletionByPodGC": ("lost its node", "outside"),
    "NodeLost": ("lost its node", "outside"),
    "Terminated": ("its node was shut down", "outside"),
    "EvictionByEvictionAPI": ("evicted", "outside"),
    "TerminationByKubelet": ("evicted", "unknown"),
}
_STARTING: Final = ("ContainerCreating", "PodInitializing", "")


class Cause(NamedTuple):
    """Why Kubernetes has stopped a pod."""

    text: str = ""
    blame: Blame = "unknown"


def _states(pod: Json) -> dict[str, Json]:
    containers = pod["status"].get("initContainerStatuses", []) + pod["status"].get("containerStatuses", [])
    return {each["name"]: each.get("state", {}) for each in containers}


def _conditions(pod: Json, *wanted: tuple[str, str]) -> list[Json]:
    return [each for each in pod["status"].get("conditions", []) if (each["type"], each["status"]) in wanted]


def exit_code_of(pod: Json, container: str) -> int | None:
    code: int | None = _states(pod).get(container, {}).get("terminated", {}).get("exitCode")
    return code


def is_any_running(pod: Json) -> bool:
    return any("running" in state for state in _states(pod).values())


def state_of(pod: Json, container: str) -> tuple[State, str]:
    """The state of a launch, and the words that follow the name of its pod."""
    status, states = pod["status"], _states(pod)
    own = states.get(container, {})
    end = own.get("terminated", {})
    notable = _conditions(pod, ("PodScheduled", "False"), ("DisruptionTarget", "True"))
    why = "" if status.get("reason") == "Evicted" else details(status, *notable)  # The cause has that message.
    is_deleted = "deletionTimestamp" in pod["metadata"]
    if end:
        return "ended", f"has exited with {end['exitCode']}{why}{details(end)}"
    if status.get("phase") == "Failed":
        if is_deleted or "running" in own:  # A controller says so, and not the node, where the pod may still run.
            return "missing", f"was given up{why}"
        ends = {name: each["terminated"] for name, each in states.items() if each.get("terminated", {}).get("exitCode")}
        return "ended", f"has failed{why}" + "".join(f" in {name}{details(end)}" for name, end in ends.items())
    if is_deleted:
        return "leaving", f"is being deleted{why}"
    if "running" in own:
        return "running", "has started"
    waits = [each["waiting"] for each in states.values() if "waiting" in each]
    if stuck := [wait for wait in waits if wait.get("reason", "") not in _STARTING]:
        return "stuck", f"cannot start{details(*stuck)}"
    state: State = "starting" if pod["spec"].get("nodeName") else "pending"
    return state, f"is {state}{why}{details(own.get('waiting', {}))}"


def cause_of(pod: Json, container: str) -> Cause:
    status, disruptions = pod["status"], _conditions(pod, ("DisruptionTarget", "True"))
    if status.get("reason") == "Evicted":
        # The kubelet marks a pod as disrupted if its node is short of something, but not for the pod's own disk limits.
        message = " ".join(status.get("message", "").split())
        return Cause(f"evicted by the kubelet: {message}", "perhaps the job" if disruptions else "the job")
    for part in (_states(pod).get(container, {}).get("terminated", {}), status, *disruptions):
        reason = part.get("reason")
        # The kubelet sets its condition before the status that says more.
        if reason in _CAUSES and (reason != "TerminationByKubelet" or status.get("phase") == "Failed"):
            return Cause(f"{_CAUSES[reason][0]} ({reason})", _CAUSES[reason][1])
    is_leaving = "deletionTimestamp" in pod["metadata"] and exit_code_of(pod, container) is None
    return Cause(DELETED, "outside") if is_leaving else Cause()


def may_get_cause(pod: Json, container: str) -> bool:
    """Whether the kubelet may be stopping the pod. It says why only when all containers have exited."""
    is_over = pod["status"].get("phase") in ("Succeeded", "Failed") or "deletionTimestamp" in pod["metadata"]
    return not is_over and exit_code_of(pod, container) != 0


def is_unreachable(pod: Json, now: float) -> bool:
    """Whether Kubernetes has lost contact with the pod's node. The dispatcher's Role cannot read nodes."""
    # The node controller marks the pods of such a node as not ready. Unlike the kubelet, it gives no reason.
    if any(not each.get("reason") for each in _conditions(pod, ("Ready", "False"))):
        return True
    # It leaves a pod alone that was not ready before, but deletes it later. That time is the end of the grace period.
    deadline = pod["metadata"].get("deletionTimestamp")
    return bool(deadline) and now > datetime.fromisoformat(deadline).timestamp() + OVERDUE_S


def log_of(pod: Json, container: str) -> tuple[bool, str]:
    """Whether a pod is worth keeping for its log. If a sidecar prevents that, also the last line of that log."""
    if exit_code_of(pod, container) in (None, 0, SAVED):
        return False, ""
    if is_any_running(pod):
        message = _states(pod)[container]["terminated"].get("message", "")
        return False, message.strip().rpartition("\n")[2][:LAST_LINE_CHARACTERS_MAX]
    return True, ""


def details(*parts: Json) -> str:
    """The reasons and messages of these parts of a status. Of a log, the end matters."""
    texts = (part[key] for part in parts for key in ("reason", "message") if part.get(key))
    return "".join(f": {' '.join(text.split())[-MESSAGE_CHARACTERS_MAX:]}" for text in texts)
