"""The planted bugs are caught, each by its own doing; and the runner would say so if one was not."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from raftkv.server.raft.state import State
from tests.sim.planted.scripted_world import Stage, StoryFailed

from .bugs import BUGS, FalseAlarm, run_all, run_bug
from .planted.registry import Bug, swapped

pytestmark = pytest.mark.plain_build

DEMANDED = (
    "vote twice in a term",
    "vote for a stale log",
    "reply before save",
    "commit an old-term entry",
    "lose hard state",
    "apply twice after restart",
    "stale read after leadership loss",
    "reuse of a ReadIndex request across leaders",
    "session forgotten in a snapshot",
    "configuration used before it is in the log",
    "torn tail accepted",
    "truncation of committed entries",
    "lease read after clock jump",
    "pre-vote that raises terms",
    "snapshot that drops the membership",
    "silence taken for an empty member",
    "takes share a session",
    "backup without a quorum",
    "empty store taken for true",
)


def every_time(name: str) -> bool:
    """Those that must be there, and scripts, which are quick. The others take a minute."""
    return name in DEMANDED or BUGS[name].story is not None


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if every_time(name) else pytest.mark.long) for name in BUGS]
)
def test_a_planted_bug_is_caught(name: str):
    bug = BUGS[name]
    assert run_bug(bug).how, f"not noticed: {bug.wrong}; this breaks: {bug.breaks}"


def test_the_bugs_that_must_be_there_are_there() -> None:
    assert [name for name in DEMANDED if name not in BUGS] == []
    assert all(bug.wrong and bug.breaks for bug in BUGS.values())


def no_bug() -> Bug:
    """A bug that changes nothing."""

    def plant() -> Iterator[None]:
        with swapped(State, "answer", State.answer):
            yield

    return replace(BUGS["reply before save"], name="none", plant=contextmanager(plant), seeds_max=1)


def test_a_bug_that_nobody_notices_is_reported(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run_bug(no_bug()).how == ""
    monkeypatch.setitem(BUGS, "none", no_bug())
    assert run_all(["none"]) == 1
    told = capsys.readouterr().out.splitlines()
    assert told[0].startswith("MISSED")
    assert told[-1] == "caught 0 of 1"


def test_a_catch_that_the_right_code_shares_is_none() -> None:
    def story(stage: Stage) -> None:
        raise AssertionError("whatever the code")

    with pytest.raises(FalseAlarm):
        run_bug(replace(no_bug(), story=story))


def test_a_script_that_does_not_get_there_is_no_catch() -> None:
    def story(stage: Stage) -> None:
        stage.open(3)
        stage.expect("there is a leader", False)

    with pytest.raises(StoryFailed):
        run_bug(replace(no_bug(), story=story))


def test_every_bug_finds_the_code_that_it_replaces():
    for bug in BUGS.values():
        with bug.plant():
            pass


def test_planting_leaves_nothing_behind() -> None:
    before = State.answer
    with BUGS["reply before save"].plant():
        assert State.answer is not before
    assert State.answer is before
