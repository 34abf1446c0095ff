"""What only the events of a pod say: why it does not start, and that a probe has stopped it."""

import time
from contextlib import suppress
from typing import Callable, Final, Mapping, Sequence

from raftkv_cli.jobs.dispatch import pod_status
from raftkv_cli.jobs.dispatch.executor import ExecutorError
from raftkv_cli.jobs.dispatch.kubectl import Json, request
from raftkv_cli.jobs.dispatch.pod_status import Cause

INTERVAL_S: Final = 15.0
"""The events of a pod are read when it has been starting for so long, and then at this interval."""
READS_MAX: Final = 5
"""For so many starting pods in one pass."""
_BLOCKING: Final = (
    "FailedMount",
    "FailedAttachVolume",
    "FailedMapVolume",
    "FailedCreatePodSandBox",
    "FailedPrepareDynamicResources",
)


class PodEvents:
    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._starting: dict[str, tuple[float, list[Json]]] = {}
        """When the events of a starting pod were last read, and what they were, by its UID."""
        self._stopped: dict[str, Cause] = {}
        """What the events have said about each pod that a probe may have stopped, by its UID."""

    def read(self, namespace: str, pods: Mapping[str, tuple[Json, str]]) -> None:
        """`pods` has each pod and the name of its job's container, by UID. An error only leaves a reason out."""
        now = self._clock()
        self._starting = {uid: self._starting.get(uid, (now, [])) for uid in pods if _is_being_set_up(*pods[uid])}
        self._stopped = {uid: cause for uid, cause in self._stopped.items() if uid in pods}
        due = sorted((read_at, uid) for uid, (read_at, _) in self._starting.items() if now >= read_at + INTERVAL_S)
        with suppress(ExecutorError):
            for uid, (pod, container) in pods.items():
                if uid not in self._stopped and _may_have_failed_probe(pod, container):
                    self._stopped[uid] = _failed_probe(_events_of(namespace, uid), container)
            for _, uid in due[:READS_MAX]:
                self._starting[uid] = now, _events_of(namespace, uid)

    def why_starting(self, uid: str) -> tuple[bool, str]:
        """Whether a starting pod is stuck, and the details of its latest event.

        A later event outdates a failure, so that a long pull goes on after a volume that came late.
        """
        _, events = self._starting.get(uid, (0, []))
        latest = events[-1] if events else {}
        return latest.get("reason") in _BLOCKING, pod_status.details(latest)

    def cause_of(self, uid: str) -> Cause:
        return self._stopped.get(uid, Cause())


def _events_of(namespace: str, uid: str) -> list[Json]:
    """The oldest comes first. Those of the scheduler have no such time, and within a second a warning comes first."""
    events = request("get", f"{namespace}/events?fieldSelector=involvedObject.uid={uid}")["items"]
    timed = (event for event in events if event.get("lastTimestamp"))
    return sorted(timed, key=lambda event: (event["lastTimestamp"], event.get("type") == "Normal"))


def _is_being_set_up(pod: Json, container: str) -> bool:
    return pod_status.state_of(pod, container)[0] == "starting" and not pod_status.is_any_running(pod)


def _may_have_failed_probe(pod: Json, container: str) -> bool:
    if "deletionTimestamp" in pod["metadata"] or not pod_status.exit_code_of(pod, container):
        return False
    own = (each for each in pod["spec"]["containers"] if each["name"] == container)
    return any({"livenessProbe", "startupProbe"} & each.keys() for each in own)


def _failed_probe(events: Sequence[Json], container: str) -> Cause:
    """A failure alone shows nothing, because a startup probe normally fails a few times."""
    own = [event for event in events if event["involvedObject"].get("fieldPath") == f"spec.containers{{{container}}}"]
    messages = (" ".join(event.get("message", "").split()).rstrip(":") for event in own[::-1])
    failure = next((text for text in messages if text.startswith(("Liveness probe ", "Startup probe "))), "")
    is_stopped = any(event.get("reason") == "Killing" for event in own)
    return Cause(failure, "perhaps the job") if failure and is_stopped else Cause()
