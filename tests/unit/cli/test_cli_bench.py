"""The plans and results of `raftkv bench`, and errors of its worker processes. tests/integration runs it against a
cluster.
"""

import json
import math
import random
import shutil
from collections import Counter
from typing import Any

import pytest

from raftkv_cli.bench_worker import Plan, key_of, rounded_up
from raftkv_cli.call import Call
from raftkv_cli.commands.bench import Worker, make_plans, percentile, summary
from raftkv_cli.connection.settings import Settings
from raftkv_cli.spec import Failed


def call(kind: str, **options: Any) -> Call:
    settings = Settings(("a:1", "b:2"), "prod", 2.5)
    return Call(
        {"KIND": kind}, {f"--{name.replace('_', '-')}": value for name, value in options.items()}, "value", settings
    )


def test_shares_add_up():
    def shares(in_flight: int, processes: int) -> list[int]:
        return [plan.in_flight for plan in make_plans(call("put", in_flight=in_flight, processes=processes))]

    assert shares(10, 3) == [4, 3, 3]
    assert shares(3, 3) == [1, 1, 1]
    assert sum(shares(100_000, 7)) == 100_000


def test_plans_reach_the_processes_unchanged():
    plans = make_plans(call("get", in_flight=5, processes=2, seconds=1.5, value_bytes=0, keys=7))
    assert [plan.in_flight for plan in plans] == [3, 2]
    assert [(plan.worker, plan.workers) for plan in plans] == [(0, 2), (1, 2)]
    assert all(plan.client["endpoints"] == "a:1,b:2" and plan.client["cluster_name"] == "prod" for plan in plans)
    assert all(Plan(**json.loads(json.dumps(plan._asdict()))) == plan for plan in plans)


def test_keys_have_one_length():
    assert len({len(key_of(number)) for number in (0, 7, 10**9)}) == 1


def final(durations_us: list[int], errors: dict[str, int], seconds: float) -> dict[str, Any]:
    latencies_us = [*Counter(map(rounded_up, durations_us)).items()]
    return json.loads(json.dumps({"latencies_us": latencies_us, "errors": errors, "seconds": seconds}))


@pytest.mark.slow
def test_latencies_are_exact_to_one_part_in_64_and_take_little_room():
    assert all(us <= rounded_up(us) <= us + us // 64 for us in range(200_000))
    assert len({rounded_up(us) for us in range(200_000)}) < 1_000


@pytest.mark.parametrize("percent", [1.0, 50.0, 90.0, 99.0, 99.9, 100.0])
def test_percentiles_are_those_of_a_sorted_list(percent):
    draw = random.Random(7)
    durations = sorted(int(draw.lognormvariate(7, 2)) for _ in range(5_000))
    assert percentile(Counter(durations), percent) == durations[math.ceil(len(durations) * percent / 100) - 1]
    assert percentile(Counter(), percent) == 0


def test_processes_are_added_up():
    plans = make_plans(call("put", in_flight=4, processes=2))
    result = summary(
        plans, [final([10] * 98, {"no_quorum": 1}, 2.0), final([60, 63], {"no_quorum": 2, "overloaded": 1}, 1.0)]
    )
    assert result["operations"] == 100
    assert result["ops_per_second"] == 50.0
    assert result["in_flight"] == 4
    assert result["latency_us"] == {"p50": 10, "p90": 10, "p99": 60, "p99.9": 63, "max": 63}
    assert result["errors"] == {"no_quorum": 3, "overloaded": 1}


def test_a_worker_that_ends_without_output_is_reported(monkeypatch):
    (plan,) = make_plans(call("put", in_flight=1))
    monkeypatch.setattr("raftkv_cli.commands.bench.sys.executable", shutil.which("false"))
    worker = Worker(plan)
    try:
        with pytest.raises(Failed, match="ended with exit code 1: it printed no error"):
            worker.read()
    finally:
        worker.close()


@pytest.mark.slow
def test_an_unreachable_cluster_gives_exit_code_4(cli, closed_address):
    result = cli("bench", "put", "--endpoints", closed_address, "--timeout", "0.3", "--seconds", "0.1")
    assert (result.code, result.stdout) == (4, b"")
    assert len(result.stderr.splitlines()) == 1
    assert "unreachable" in result.stderr


@pytest.mark.slow
def test_workers_import_nothing_from_the_working_directory(cli, closed_address, tmp_path, monkeypatch):
    (tmp_path / "json.py").write_text("raise SystemExit('a file of the user')")
    monkeypatch.chdir(tmp_path)
    assert "unreachable" in cli("bench", "put", "--endpoints", closed_address, "--timeout", "0.1").stderr
