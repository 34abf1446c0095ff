"""Runs the alert rules on recordings, with promtool."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

RECORDINGS = Path(__file__).parent / "recordings"
SCRAPE_SECONDS = 15


def load(trouble: str) -> dict[str, Any]:
    """See record.py."""
    return json.loads((RECORDINGS / f"{trouble}.json").read_text())


def expect(expression: str, scrape: int, samples: dict[str, float]) -> dict[str, Any]:
    """What the expression must give at a scrape: values by labels."""
    return {
        "expr": expression,
        "eval_time": f"{scrape * SCRAPE_SECONDS}s",
        "exp_samples": [{"labels": labels, "value": value} for labels, value in samples.items()],
    }


def run_rules(project: Path, directory: Path, trouble: str, expectations: list[dict[str, Any]]) -> None:
    """Evaluate the rules on a recording, then the expressions. Fails with promtool's differences."""
    run_rules_on(project, directory, load(trouble)["series"], expectations)


def run_rules_on(project, directory, values_by_series, expectations):
    """As `run_rules`, on values in the notation of promtool."""
    series = [{"series": name, "values": values} for name, values in values_by_series.items()]
    tests = {
        "rule_files": [str(project / "deploy" / "prometheus" / "alerts.yaml")],
        "evaluation_interval": "1m",  # Prometheus's default
        "tests": [{"interval": f"{SCRAPE_SECONDS}s", "input_series": series, "promql_expr_test": expectations}],
    }
    file = directory / "test.yaml"
    file.write_text(json.dumps(tests))
    run_promtool("test", "rules", str(file))


def run_promtool(*words: str) -> None:
    """Fails with promtool's output."""
    ran = subprocess.run([_promtool(), *words], capture_output=True, text=True)
    if ran.returncode:
        pytest.fail(ran.stdout + ran.stderr, pytrace=False)


def _promtool() -> str:
    """Skips without one; on CI that is a failure, because nobody would see it."""
    found = shutil.which("promtool", path=os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])))
    if found is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)("no promtool here: `make promtool` installs it")
    return found
