"""A short mix of faults on real processes, and a planted bug that the same harness must find."""

import pytest

from raftkv_jepsen.checkers.verdict import VALID
from raftkv_jepsen.options import NAMESPACES, PROXIES, Options
from raftkv_jepsen.report.page import NAME, write_report
from raftkv_jepsen.runner import Result, run
from raftkv_jepsen.selftest import CASES, failure_message
from raftkv_jepsen.workloads.catalogue import WORKLOADS

pytestmark = pytest.mark.integration

STALE = next(case for case in CASES if case.bug == "stale-reads")
TRIES = 5
RECOVERY_DEADLINE_S = 120.0


def told(result: Result) -> str:
    """The findings, for a failure report."""
    faults = [f"{verdict.checker}: {fault}" for verdict in result.verdicts for fault in verdict.findings]
    return "\n".join([result.line(), f"seed {result.options.seed}, {result.options.out}", *faults])


@pytest.mark.crowd
@pytest.mark.parametrize(
    ("machines", "nemesis", "time_s"),
    [
        # Proxies share this process and its interpreter lock with the clients. On a busy machine heartbeats come too
        # late.
        (NAMESPACES, "kill,pause,partition", 10.0),
        pytest.param(PROXIES, "kill,pause,partition", 10.0, marks=pytest.mark.long),
        pytest.param(NAMESPACES, "all", 40.0, marks=pytest.mark.long),
    ],
)
def test_a_mix_of_faults_breaks_no_promise(tmp_path, machines, nemesis, time_s):
    faults = tuple(nemesis.split(","))
    # Half the usual rate: what is shown does not depend on it, and it leaves room on a busy machine.
    options = Options(
        time_s=time_s,
        seed=7,
        nemesis=faults,
        out=tmp_path,
        machines=machines,
        rate=75.0,
        recovery_s=RECOVERY_DEADLINE_S,
    )
    result = run(options)
    assert result.word == VALID, told(result)
    assert result.faults, "nothing was injected"
    assert len({operation.key.split("/")[0] for operation in result.operations}) == len(WORKLOADS), (
        "a workload did nothing"
    )
    assert "<svg" in write_report(result, tmp_path).with_name(NAME).read_text()


def test_the_same_harness_finds_stale_reads(tmp_path):
    for attempt in range(TRIES):
        options = Options(
            time_s=STALE.time_s,
            seed=attempt,
            nemesis=STALE.nemesis,
            workloads=STALE.workloads,
            out=tmp_path / str(attempt),
            clients=8,
            bug=STALE.bug,
        )
        result = run(options)
        if failure_message(result, STALE):
            return
    raise AssertionError(f"not found in {TRIES} runs\n{told(result)}")
