"""Copies the output of pods into the dispatcher's folder, because Kubernetes deletes it with each pod.

A launch names the file in its entry of `Job.logs`. A thread follows the pod from then on, since a drained pod is gone a
second after its exit. The copy grows in the subfolder UNFINISHED. So a reader on this machine never takes a part for
the whole, and a dispatcher that is started again knows what is left to do.
"""

import asyncio
import fcntl
import json
import os
import re
import shutil
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any, Callable, Final, Mapping
from urllib.parse import urlencode

from raftkv.api.blocking.jobs import Jobs
from raftkv.common.exit_codes import SAVED
from raftkv.common.limits import GIB, KIB
from raftkv.errors import RaftKVError
from raftkv.jobs import tooling
from raftkv.jobs.fleet.log_files import Piece, Wanted, read_piece, token_of
from raftkv.jobs.fleet.logs import with_late_lines
from raftkv.jobs.model.job import RUNNING, Job
from raftkv_cli.jobs.dispatch import pod_status
from raftkv_cli.jobs.dispatch.executor import COMMAND_S_MAX, ExecutorError
from raftkv_cli.jobs.dispatch.kubectl import BadRequest, Json, Proxy
from raftkv_cli.jobs.dispatch.kubernetes import LABEL, Kubernetes, launch_id_for, mark_of
from raftkv_cli.jobs.dispatch.output_copy import open_private
from raftkv_cli.jobs.dispatch.pod_log_file import PodLogFile
from raftkv_cli.jobs.dispatch.rule import launch_id_of
from raftkv_cli.jobs.work.causes import last_lines

UNFINISHED: Final = "unfinished"
FOLDER_BYTES_MAX: Final = 4 * GIB
FILE_BYTES_MIN: Final = 64 * KIB
"""Each copy counts as at least this size, which bounds their number."""
PRUNINGS_PER_FILLING: Final = 64
RUNNING_MAX: Final = 400
COPIES_MAX: Final = 450
"""A copy has two open files, and a process often may have 1,024. The last places are for pods that have ended."""
SILENCE_S: Final = 300.0
"""After so long without output, a stream is opened again, because its connection may be broken."""
PAUSE_S_MIN: Final = 0.25
PAUSE_S_MAX: Final = 10.0
CATCH_UP_S: Final = 3.0
"""How long a reader waits for a copy to begin or to finish. It is less than the reader's own limit."""
POLL_S: Final = 0.05
NO_COPY: Final = "it has no copy: either the pod was gone too early, or the copy was among the oldest and is deleted"
_POD: Final = re.compile(r"([a-z0-9.-]{1,253})/([0-9a-f-]{36})")


@dataclass
class _Copy:
    job_id: str
    entry: Mapping[str, Any]
    name: str
    pod: str
    uid: str
    expected_at: float
    """Until when readers wait for it: after its start, and again after the end of its attempt."""
    is_running: bool = True
    problem: str = ""


class PodLogs:
    """Any thread can call its methods."""

    def __init__(self, jobs: Jobs, executor: Kubernetes, scope: str, say: Callable[[str], None]) -> None:
        self._jobs = jobs
        self._executor = executor
        self._scope = scope
        self._say = say
        self._folder = executor.logs
        self._pods = f"{executor.namespace}/pods"
        self._proxy = Proxy(f"^{self._pods}(/[^/]+/log)?$")
        self._lock = threading.Lock()
        self._copies: dict[str, _Copy] = {}
        """The copies in progress, by the id of their launch."""
        self._unpruned_bytes = inf
        self._pruning = threading.Lock()

    def on_change(self, job: Job) -> None:
        """Starts the copy of a running job. Of any other, a reader now expects all output."""
        running = launch_id_of(job.owners[0]) if job.state == RUNNING and job.owners else ""
        for copy in map(self._copies.get, self._entries(job).keys() - {running}):
            if copy is not None and copy.is_running:
                copy.is_running, copy.expected_at = False, time.monotonic() + CATCH_UP_S
        self.follow(job, running)

    def follow(self, job: Job, launch_id: str, *, has_ended: bool = False) -> bool:
        """Starts the copy of a launch, if it needs one and there is room. Returns whether that is unfinished."""
        if self._executor.why_no_logs or (entry := self._entries(job).get(launch_id)) is None:
            return False
        name, (pod, _, uid) = os.path.basename(entry["path"]), entry["pod"].partition("/")
        with self._lock:
            if launch_id not in self._copies:
                if os.path.exists(os.path.join(self._folder, name)):
                    return False
                if len(self._copies) < (COPIES_MAX if has_ended else RUNNING_MAX):
                    copy = _Copy(job.id, entry, name, pod, uid, time.monotonic() + CATCH_UP_S, not has_ended)
                    self._copies[launch_id] = copy
                    threading.Thread(target=self._run, args=[launch_id, copy], daemon=True).start()
        return True

    def _entries(self, job: Job) -> dict[str, Mapping[str, Any]]:
        """The entries of pods by the id of their launch. Everybody who may write the queue can forge one."""
        named = ((_POD.fullmatch(str(entry.get("pod"))), entry) for entry in job.logs if token_of(entry["path"]))
        return {launch_id_for(self._scope, pod[2]): entry for pod, entry in named if pod}

    async def read(self, path: str, wanted: Wanted) -> Piece:
        """Reads a piece for the LogServer. Raises OSError."""
        name = os.path.basename(path)
        gives_up_at = time.monotonic() + CATCH_UP_S
        # Only the first request of a reader has a span. If another process has the file, that answers meanwhile.
        while wanted.span_bytes is not None and time.monotonic() < gives_up_at and self._is_behind(name):
            await asyncio.sleep(POLL_S)
        return await asyncio.to_thread(self._read, name, wanted)

    def _copy_named(self, name: str) -> _Copy | None:
        return next((copy for copy in [*self._copies.values()] if copy.name == name), None)

    def _places_of(self, name: str) -> tuple[str, str]:
        return os.path.join(self._folder, UNFINISHED, name), os.path.join(self._folder, name)

    def _is_behind(self, name: str) -> bool:
        if (copy := self._copy_named(name)) is not None:
            return time.monotonic() < copy.expected_at
        return not any(map(os.path.exists, self._places_of(name)))

    def _read(self, name: str, wanted: Wanted) -> Piece:
        problem = copy.problem if (copy := self._copy_named(name)) else ""
        unfinished, finished = self._places_of(name)
        for path in (unfinished, finished):  # In this order, a copy that is just being moved is found.
            with suppress(FileNotFoundError, NotADirectoryError):
                if (piece := read_piece(path, wanted)).data or not problem:
                    return piece._replace(is_partial=path == unfinished)
        if len(self._copies) >= RUNNING_MAX:
            problem = problem or f"it follows at most {RUNNING_MAX} running pods, and copies the others at their end"
        raise OSError(problem or self._executor.why_no_logs or NO_COPY)

    def _run(self, launch_id: str, copy: _Copy) -> None:
        try:
            code = self._copy_all(copy)
            self._prune(copy.name)
        finally:
            del self._copies[launch_id]
        if code not in (None, 0, SAVED):
            with suppress(OSError, RaftKVError):  # The job keeps them for the time when no dispatcher answers.
                tail = self._read(copy.name, Wanted(span_bytes=16 * KIB)).data
                lines = last_lines(tail.decode(errors="replace"))
                own = copy.entry["machine"], copy.entry["path"]
                tooling.change(self._jobs, copy.job_id, lambda job: with_late_lines(job, *own, lines))

    def _copy_all(self, copy: _Copy) -> int | None:
        """Copies until the pod has exited or is gone. Returns the exit code, if it is known."""
        pause_s = PAUSE_S_MIN
        is_cut = True  # An earlier process may have left a part.
        while True:
            try:
                pod = self._look_up(copy)
                if pod is None:  # A stream also ends without an error if its kubelet stops, and the job then runs on.
                    self._finish(copy, is_cut=is_cut or copy.is_running)
                    return None
                container = mark_of(pod).container
                has_ended = pod_status.state_of(pod, container)[0] == "ended"
                was_cut, is_cut, began_at = is_cut, True, time.monotonic()
                is_served = self._append(copy, container, follows=not has_ended)
                is_cut = was_cut and not is_served  # The kubelet deletes the log of a pod that it evicts.
                copy.problem = ""
                if has_ended:
                    self._finish(copy, is_cut=is_cut)
                    return pod_status.exit_code_of(pod, container)
                if time.monotonic() > began_at + PAUSE_S_MAX:
                    pause_s = PAUSE_S_MIN
            except BlockingIOError:  # Another process of this dispatcher has the same folder, and makes the copy.
                pass
            except (ExecutorError, OSError) as error:
                problem = getattr(error, "strerror", None) or str(error)
                if pause_s == PAUSE_S_MAX and not copy.problem:  # Most trouble passes before.
                    copy.problem = f"the output of its pod cannot be copied: {problem}"
                    self._say(f"job {copy.job_id}: {copy.problem}")
            if os.path.exists(self._places_of(copy.name)[1]):
                return None
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)

    def _look_up(self, copy: _Copy) -> Json | None:
        """The pod, if it exists and is a launch of this dispatcher. So nobody gets the output of another pod."""
        query = urlencode({"labelSelector": f"{LABEL}={self._scope}", "fieldSelector": f"metadata.name={copy.pod}"})
        with self._proxy.get(f"{self._pods}?{query}", COMMAND_S_MAX) as answer:
            try:
                own = [pod for pod in json.load(answer)["items"] if pod["metadata"]["uid"] == copy.uid]
            except (ValueError, LookupError, TypeError):
                raise ExecutorError("the API server has sent no list of pods") from None
        return next((pod for pod in own if mark_of(pod).name == copy.pod), None)

    def _append(self, copy: _Copy, container: str, *, follows: bool) -> bool:
        """Appends the new output. Returns whether the kubelet still had the log."""
        unfinished, _ = self._places_of(copy.name)
        os.makedirs(os.path.dirname(unfinished), exist_ok=True)
        with open(unfinished, "a+b", buffering=0, opener=open_private) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            log = PodLogFile(file)
            options = {"container": container, "timestamps": "true", "follow": str(follows).lower()}
            query = urlencode(options | ({"sinceTime": log.since} if log.since else {}))
            url = f"{self._pods}/{copy.pod}/log?{query}"
            with suppress(BadRequest), self._proxy.get(url, SILENCE_S if follows else COMMAND_S_MAX) as answer:
                if copy.is_running:
                    copy.expected_at = min(copy.expected_at, time.monotonic() + PAUSE_S_MIN)
                while data := answer.read1(64 * KIB):
                    log.add(data)
                return not log.has_refusal
        return False

    def _finish(self, copy: _Copy, *, is_cut: bool) -> None:
        unfinished, finished = self._places_of(copy.name)
        with suppress(FileNotFoundError), open(unfinished, "r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.exists(finished):  # Another process was faster.
                os.remove(unfinished)
                return
            if is_cut:
                file.seek(0, os.SEEK_END)
                with suppress(OSError):  # The disk may be full.
                    file.write(b"\nraftkv: output may be missing here, because the pod was gone before it was copied\n")
            os.rename(unfinished, finished)

    def _prune(self, added: str) -> None:
        """Deletes the oldest copies that exceed the bound. The folder is listed only after it has grown by a share."""
        with self._pruning, suppress(OSError):
            bytes_max = min(FOLDER_BYTES_MAX, shutil.disk_usage(self._folder).total // 2)
            self._unpruned_bytes += max(os.path.getsize(self._places_of(added)[1]), FILE_BYTES_MIN)
            if self._unpruned_bytes < bytes_max / PRUNINGS_PER_FILLING:
                return
            self._unpruned_bytes = 0
            growing = {copy.name for copy in [*self._copies.values()]} - {added}
            entries = [*os.scandir(self._folder), *os.scandir(os.path.join(self._folder, UNFINISHED))]
            logs = [entry for entry in entries if token_of(entry.name) and entry.name not in growing]
            for entry in sorted(logs, key=lambda entry: -entry.stat().st_mtime_ns):
                bytes_max -= max(entry.stat().st_size, FILE_BYTES_MIN)
                if bytes_max < 0:
                    os.remove(entry)
