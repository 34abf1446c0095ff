"""The merge platform of examples/ with schedulers, machines that can lose power, and merges that go wrong.

The merges write down what they do, so that the tests need not believe the platform.
"""

import os
import random
import signal
import sys
import time
from pathlib import Path
from types import TracebackType
from typing import Any

import raftkv
from tests.contract.support import (
    MARK_VARIABLE,
    RAFTKV,
    Cluster,
    Process,
    Supervisor,
    log_tail,
    raftkv_environment,
    run_raftkv,
    wait_until,
)

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "merge_platform"
WORKER_TTL_S = 3

MERGE = """#!/bin/sh
# merge.sh SHORTEST LONGEST MODEL RESULT. Every tenth merge goes wrong, in one of three ways,
# and its next attempt does not.
say() { echo "$@" "$(date +%s)" >> events; }
exec 9> "$MACHINE.lock"
flock --nonblock 9 || say two "$MACHINE" "$3"
chance=$(echo "$3 $(grep -c "^merged .*/$3[.]" events)" | cksum | cut -d ' ' -f 1)  # the same in each run
say start "$MACHINE" "$4"
is_first() { [ "$((chance % 30))" = "$1" ] && ! grep -q "^$2 $3 " events; }
is_first 3 hangs "$4" && { say hangs "$4"; sleep 10000; }
is_first 13 fails "$4" && { say fails "$4"; exit 1; }
sleep "$(echo "$chance $1 $2" | awk '{ print $2 + ($3 - $2) * ($1 % 97) / 97 }')"
echo "$MACHINE" > "$4.$$"
trap '' TERM  # a merge that is stopped just now must still record its result
ln "$4.$$" "$4" && say merged "$MACHINE" "$4" || say twice "$MACHINE" "$4"
trap - TERM
[ "$((chance % 30))" = 23 ] && { say ends-late "$4"; sleep 10000; }
exit 0
"""


class MergePlatform:
    """Two schedulers and a worker on each machine, which are started again when they end, as systemd does."""

    def __init__(
        self, cluster: Cluster, folder: Path, merge_s: tuple[float, float], machines: dict[str, int], **platform: Any
    ) -> None:
        """`machines`: the GB of memory of each."""
        self._cluster = cluster
        self.folder = folder
        self.machines = machines
        self.schedulers: list[Process] = []
        self.workers: dict[str, Process] = {}
        self.off: set[str] = set()
        """Machines without power."""
        self._marks: dict[str, str] = {}
        script = folder / "merge.sh"
        script.write_text(MERGE)
        script.chmod(0o755)
        (folder / "events").touch()
        settings = {
            "command": f"cd {folder} && ./merge.sh {merge_s[0]} {merge_s[1]}",
            "folder": str(folder),
            "attempts": 20,
            "keep_s": 600,
            **platform,
        }
        tables = [(name, value) for name, value in settings.items() if isinstance(value, dict)]
        lines = [f"{name} = {value!r}" for name, value in settings.items() if not isinstance(value, dict)]
        for name, table in tables:
            lines += [f"[{name}]", *(f"{each} = {size}" for each, size in table.items())]
        (folder / "platform.toml").write_text("\n".join(lines))

    def __enter__(self) -> "MergePlatform":
        self.supervise()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if error is not None:
                print(self.report())
        finally:
            for scheduler in self.schedulers:
                scheduler.kill()
            for machine in self.machines:
                self.power_off(machine)

    def supervise(self) -> None:
        """Start what does not run."""
        while len(self.schedulers) < 2:
            self.schedulers.append(self._scheduler())
        for place, scheduler in enumerate(self.schedulers):
            if scheduler.exit_code is not None:
                self.schedulers[place] = self._scheduler()
        for machine in self.machines.keys() - self.workers.keys() - self.off:
            self._marks.setdefault(machine, os.urandom(8).hex())
            marked = {"MACHINE": machine, MARK_VARIABLE: self._marks[machine]}
            words = [*RAFTKV, "job", "work", "--queue", "merge", "--name", machine, "--state-dir", f"state/{machine}"]
            words += ["--resources", f"merges=1,gpu=0,mem_gb={self.machines[machine]}", "--logs", "logs"]
            words += ["--ttl", str(WORKER_TTL_S), "--grace", "5", "--address", "127.0.0.1"]
            self.workers[machine] = Process(
                words, self.folder / f"{machine}.log", environment=self._environment(marked)
            )

    def wait_for(self, count: int, kind: str, what: str, deadline_s: float) -> None:
        """Wait for so many events. Processes that end meanwhile are started again."""

        def have_happened() -> bool:
            self.supervise()
            return len(self.events(kind)) >= count

        wait_until(have_happened, what, deadline_s=deadline_s)

    def _scheduler(self) -> Process:
        words = (sys.executable, str(EXAMPLE / "scheduler.py"), str(self.folder / "platform.toml"))
        number = len(list(self.folder.glob("scheduler.*.log")))
        return Process(words, self.folder / f"scheduler.{number}.log", environment=self._environment({}))

    def _environment(self, more: dict[str, str]) -> dict[str, str]:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        return raftkv_environment({"RAFTKV_ENDPOINTS": self._cluster.endpoints, "PATH": path, **more})

    # Faults.

    def power_off(self, machine: str) -> None:
        """Everything on the machine ends at once."""
        self.off.add(machine)
        worker = self.workers.pop(machine, None)
        if worker is not None:
            worker.kill()
        while Supervisor(0, self._marks[machine]).send(signal.SIGKILL):
            time.sleep(0.02)

    def power_on(self, machine: str) -> None:
        self.off.discard(machine)
        self.supervise()

    def kill_worker(self, machine: str) -> None:
        """The worker's process ends, and leaves its merge behind."""
        self.workers.pop(machine).kill()

    # What happened.

    def events(self, kind: str) -> list[list[str]]:
        """What the merges of this kind of event have said."""
        lines = [line.split() for line in (self.folder / "events").read_text().splitlines()]
        return [line[1:-1] for line in lines if line[0] == kind]

    def check(self) -> None:
        """What must hold at any time."""
        assert self.events("two") == [], "two merges on one machine"
        assert self.events("twice") == [], "a model that was merged twice"

    def states(self) -> dict[str, str]:
        """The recorded state of each job."""
        with raftkv.Client(self._cluster.endpoints, timeout=60) as kv, kv.jobs("merge") as jobs:
            return {job.id: job.state for job in jobs.list()}

    def report(self) -> str:
        """The state of the workers, the jobs and the processes, and all logs, for a test that has failed."""
        parts = {
            "exit codes of the schedulers": str([each.exit_code for each in self.schedulers]),
            "exit codes of the workers": str({machine: each.exit_code for machine, each in self.workers.items()}),
            "machines without power": str(sorted(self.off)),
        }
        for question in ("job workers --queue merge", "job list --queue merge"):
            answer = run_raftkv(*question.split(), "--endpoints", self._cluster.endpoints)
            parts[question] = (answer.stdout + answer.stderr).decode(errors="replace")
        for path in [self.folder / "events", *sorted(self.folder.glob("*.log"))]:
            parts[path.name] = log_tail(path)
        return "\n".join(f"--- {title}\n{text}" for title, text in parts.items())

    def results(self) -> dict[str, float]:
        """The models with their period, and when each was merged."""
        return {path.name: path.stat().st_mtime for path in self.folder.glob("model-??.*") if path.name.count(".") == 1}


def choose(chance: random.Random, names: Any) -> str:
    return str(chance.choice(sorted(names)))
