"""One run: machines, clients, faults, healing, final reads, checkers. Returns the result."""

import random
import shutil
import time
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Sequence

from raftkv_jepsen.checkers.members import check_agreement, check_crashes, check_logs
from raftkv_jepsen.checkers.verdict import Verdict, worst
from raftkv_jepsen.client_runner import ClientRunner
from raftkv_jepsen.clients.native import NativeClient
from raftkv_jepsen.history import Fault, HistoryWriter, Operation
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.native import ConnectionEnded
from raftkv_jepsen.nemesis import catalogue as faults
from raftkv_jepsen.nemesis.context import FaultType, NemesisContext
from raftkv_jepsen.nemesis.schedule import Schedule
from raftkv_jepsen.options import ETCD, NATIVE, Options
from raftkv_jepsen.progress import Progress
from raftkv_jepsen.recorder import Recorder
from raftkv_jepsen.report.figures import Figures
from raftkv_jepsen.testbed import Testbed
from raftkv_jepsen.testbuild import bugs
from raftkv_jepsen.workloads import catalogue as workloads
from raftkv_jepsen.workloads.base import Workload

APPLIED_EQUAL_S = 30.0
INTERRUPTED_RUN = "the run"
# Tests that need a Docker engine look for these texts in the output.
NODES_READY = "nodes are ready"
WAS_INTERRUPTED = "it was interrupted: no healing and no final reads"


@dataclass(slots=True)
class Result:
    """The result of a run."""

    options: Options
    verdicts: list[Verdict] = field(default_factory=list)
    operations: list[Operation] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)
    skipped_workloads: dict[str, str] = field(default_factory=dict)
    beside: dict[str, Figures] = field(default_factory=dict)
    """Figures of the same run with other engines."""
    ended_ns: int = 0
    """When the faults stopped."""

    @property
    def is_whole(self) -> bool:
        """Whether the run was not interrupted."""
        return all(verdict.checker != INTERRUPTED_RUN for verdict in self.verdicts)

    @property
    def word(self) -> str:
        return worst(self.verdicts)

    @property
    def figures(self) -> Figures:
        return Figures(self.operations, self.faults, self.ended_ns)

    def summary(self) -> dict[str, Any]:
        """For scripts."""
        figures = self.figures
        return {
            "verdict": self.word,
            "line": self.line(),
            "engine": self.options.engine,
            "machines": self.options.machines,
            "seed": self.options.seed,
            "time_s": self.options.time_s,
            "ended_ns": self.ended_ns,
            "operations": figures.count,
            "faults": len(self.faults),
            "longest_unavailability_s": figures.longest_gap_s,
            "verdicts": [[verdict.checker, verdict.word, verdict.detail] for verdict in self.verdicts],
            "under_faults": [row._asdict() for row in figures.under_faults()],
            "skipped": {**self.skipped_workloads, **self.skipped},
        }

    def line(self) -> str:
        """The summary line."""
        figures = self.figures
        return (
            f"{self.word}: {figures.count} operations ({figures.ok} ok, {figures.failed} refused, {figures.unknown} "
            f"unknown), {len(self.faults)} faults, longest unavailability {figures.longest_gap_s:.2f} s"
        )


def run(options: Options) -> Result:
    """Raises ValueError for unknown names, and any error of the harness itself."""
    kinds, classes = faults.chosen(options.nemesis), workloads.chosen(options.workloads)
    if options.bug in bugs.CLIENT_BUGS:
        bugs.CLIENT_BUGS[options.bug]()
    options.out.mkdir(parents=True, exist_ok=True)
    history = HistoryWriter(options.out / "history.jsonl")
    recorder = Recorder(history)
    result = Result(options)
    with Progress(recorder, options.time_s) as progress:
        groups = {kind.group for kind in kinds}
        testbed = Testbed(
            options,
            wants_disks=bool(groups & faults.DISK_GROUPS),
            wants_clocks="clock" in groups,
            say=progress.say,
        )
        try:
            with closing(history), testbed:
                try:
                    _run_cluster(options, testbed, recorder, kinds, classes, result, progress)
                finally:
                    _keep_logs(testbed, options.out)
        except KeyboardInterrupt:
            result.ended_ns = result.ended_ns or recorder.now_ns()
            result.verdicts.append(Verdict(INTERRUPTED_RUN))
            result.verdicts[-1].mark_unknown(WAS_INTERRUPTED)
    result.operations, result.faults = history.operations, history.faults
    result.verdicts += workloads.judge(result.operations)
    return result


def _run_cluster(
    options: Options,
    testbed: Testbed,
    recorder: Recorder,
    kinds: Sequence[FaultType],
    classes: Sequence[type[Workload]],
    result: Result,
    progress: Progress,
) -> None:
    testbed.cluster.start()
    testbed.enable_authentication()
    result.skipped_workloads = _lacking(options, classes)
    classes = [workload for workload in classes if workload.name not in result.skipped_workloads]
    client_runner = ClientRunner(
        recorder,
        classes,
        testbed.make_client,
        [node.name for node in testbed.cluster.nodes],
        user_connections=testbed.make_user_connections(),
        clients=options.clients,
        rate=options.rate,
        seed=options.seed,
    )
    context = _nemesis_context(options, testbed, client_runner, progress)
    schedule = Schedule(context, kinds, recorder, recovery_s=options.recovery_s)
    progress.say(f"{len(testbed.cluster.nodes)} {NODES_READY}, seed {options.seed}")
    client_runner.start()
    began_s = time.monotonic()
    try:
        schedule.run(began_s + options.time_s)
        schedule.heal()
    except KeyboardInterrupt:
        progress.say("interrupted: ending the nodes")
        client_runner.abandon()
        raise
    schedule.wait_healthy()
    result.ended_ns = recorder.now_ns()
    progress.say("all faults are healed: final reads")
    client_runner.stop()
    result.skipped = schedule.skipped
    context.record_crashes()
    result.verdicts += [
        schedule.recovery,
        check_crashes(context.crashes),
        _workload_problems(client_runner),
        _agreement(testbed),
    ]
    if not context.is_raftkv:
        return  # the log lines of etcd are not checked
    logs = {node.name: node.log_path.read_text(errors="replace") for node in testbed.cluster.nodes}
    result.verdicts.append(check_logs(logs, {kind.explained_lines for kind in schedule.used}))


def _nemesis_context(
    options: Options, testbed: Testbed, client_runner: ClientRunner, progress: Progress
) -> NemesisContext:
    return NemesisContext(
        cluster=testbed.cluster,
        network=testbed.network,
        draw=random.Random(options.seed),
        writes_ok=client_runner.writes_ok,
        say=progress.say,
        directory=testbed.cluster.directory,
        disks=testbed.disks,
        clock_files=testbed.clock_files,
        no_disks=testbed.no_disks,
        no_clocks=testbed.no_clocks,
        lacks=testbed.lacks(),
        is_raftkv=options.engine != ETCD,
        login=options.login,
    )


def _lacking(options: Options, classes: Sequence[type[Workload]]) -> dict[str, str]:
    """Workloads that need features which this engine lacks."""
    features = NativeClient.features if options.engine == NATIVE else frozenset()
    return {w.name: f"there are no {', no '.join(sorted(w.needs - features))}" for w in classes if w.needs - features}


def _workload_problems(client_runner: ClientRunner) -> Verdict:
    verdict = Verdict("final reads")
    for concern in client_runner.context.problems:
        verdict.fail(concern)
    return verdict


def _agreement(testbed: Testbed) -> Verdict:
    """Compares the stores of all members. No more writes come at this time."""
    try:
        dumps, digests = _read_stores(testbed.cluster)
    except (AssertionError, OSError, ConnectionEnded) as error:
        verdict = Verdict("agreement of all members")
        verdict.fail(f"the members did not reach the same index: {error}")
        return verdict
    return check_agreement(dumps, digests)


def _read_stores(cluster: Cluster) -> tuple[dict[str, list[Any]], dict[str, tuple[int, int]]]:
    """The keys and the digest of each member at one index.

    Leases and sessions still expire, so this may take several attempts.
    """
    ends_at = time.monotonic() + APPLIED_EQUAL_S
    while True:
        cluster.wait_applied_equal(deadline_s=APPLIED_EQUAL_S)
        before = _digests(cluster)
        dumps = {node.name: node.own_dump() for node in cluster.nodes}
        digests = _digests(cluster)
        if before == digests and len({index for index, _ in digests.values()}) == 1:
            return dumps, digests
        assert time.monotonic() < ends_at, f"writes go on: {before}, then {digests}"


def _digests(cluster: Cluster) -> dict[str, tuple[int, int]]:
    found = {}
    for node in cluster.nodes:
        status = node.status()
        assert status is not None, f"{node.name} does not answer"
        found[node.name] = (int(status["applied_index"]), int(status["digest"]))
    return found


def _keep_logs(testbed: Testbed, out: Path) -> None:
    for path in sorted(testbed.cluster.directory.glob("*.log")):
        shutil.copy(path, out / path.name)
