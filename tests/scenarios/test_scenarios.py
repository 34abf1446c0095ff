"""Golden scenarios: each file records what the members do, message by message.

Playing it again must give the same text.
"""

import difflib
import re
from pathlib import Path

import pytest

from tests.scenarios.runner import COMMANDS, Scenario, replay

HERE = Path(__file__).parent
SCENARIOS = sorted(HERE.glob("*.txt"))
README = (HERE / "README.md").read_text()


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(path: Path, request: pytest.FixtureRequest) -> None:
    before = path.read_text()
    now = replay(before)
    if request.config.getoption("--rewrite", default=False):
        path.write_text(now)
        return
    difference = "\n".join(difflib.unified_diff(before.splitlines(), now.splitlines(), "recorded", "now", lineterm=""))
    assert now == before, f"{path.name} has changed (--rewrite records it again):\n{difference}"


def test_there_are_enough_scenarios() -> None:
    assert len(SCENARIOS) >= 60
    assert all("\n  " in path.read_text() for path in SCENARIOS), "a scenario without events proves nothing"
    assert all(path.read_text().startswith("# ") for path in SCENARIOS), "a scenario starts with a description"


def test_every_command_is_documented_and_used() -> None:
    listed, rest = README.split("## Compared with")
    documented = set(re.findall(r"[`] ?([a-z-]+)(?=[ `])", listed)) - {"quietly"}
    assert documented >= set(COMMANDS)
    used = {line.split()[1] for path in SCENARIOS for line in path.read_text().splitlines() if line.startswith("> ")}
    used |= {line.split()[2] for path in SCENARIOS for line in path.read_text().splitlines() if "> quietly " in line}
    assert used - {"quietly"} == set(COMMANDS), "every command is used by a scenario"
    named = set(re.findall(r"\b[a-z]+(?:_[a-z]+)+\b", re.sub(r"(?m)^\| [a-z0-9_]+ \|", "", rest)))
    assert named <= {path.stem for path in SCENARIOS}, "the comparison names existing scenarios"


def test_an_invalid_scenario_fails() -> None:
    """A hidden refusal, a loss of nothing, an impossible log, an unknown command: errors of the scenario, not of the
    core.
    """
    scenario = Scenario()
    scenario.run("cluster 3")
    for command, words in (
        ("quietly propose 2 a", "a refusal is never quiet"),
        ("lose 3", "nothing is under way"),
        ("finish-save 1", "no save is under way"),
        ("log 2 1 2 1", "terms never decrease"),
    ):
        with pytest.raises(AssertionError, match=words):
            scenario.run(command)
    with pytest.raises(KeyError):
        scenario.run("dance 3")
