"""A record skips its input, unless it is proved not to describe the pointer's result."""

import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from raftkv.errors import InvalidRequest
from tests.unit.locks.merge_team import content, fail


@pytest.fixture(autouse=True)
def without_keep(team):
    team.keep = None


def compact(kv):
    kv.compact(kv.put("last", "").revision)


@pytest.mark.parametrize("how", ["holds", "holds, compacted", "one hold", "to a seed"])
def test_the_inputs_of_a_rolled_back_merge_are_refused(team, how):
    def publish(each):
        with nullcontext(shared) if how == "one hold" else kv.lock("lock") as lock:
            return Path(lock.publish(team.key, team.add, folder=team.folder, inputs=[each]))

    kv, inputs = team.kv, team.fresh(4)
    if how == "to a seed":
        team.add(None, team.folder / "base", [])
        kv.put(team.key, "base")
    with kv.lock("another") as shared:
        results = [publish(each).name for each in inputs]
        assert [publish(each).name for each in inputs] == results[-1:] * 4
        good, undone = ("base", inputs) if how == "to a seed" else (results[1], inputs[2:])
        for _ in range(2):
            kv.put(team.key, good)
        if "compacted" in how:
            compact(kv)
        for each in inputs:
            with pytest.raises(InvalidRequest, match="rolled back") if each in undone else nullcontext():
                assert publish(each).name == good
        for each in undone:
            kv.delete(each)
        assert [content(publish(each)) for each in inputs][-1] == inputs


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_pointer_that_was_set_back_and_forth_skips_all_inputs(team, is_compacted):
    inputs = team.fresh(3)
    first, _, last = (team.publish([each]) for each in inputs)
    for name in (first.name, last.name):
        team.kv.put(team.key, name)
    if is_compacted:
        compact(team.kv)
    assert team.publish(inputs, merge=fail) == last


def test_with_keep_any_merge_is_refused_after_a_rollback_to_a_result_that_has_left_the_history(team):
    team.keep, inputs = 1, team.fresh(4)
    first = team.publish(inputs[:1])
    (team.folder / "release").symlink_to(first.name)
    for each in inputs[1:]:
        team.publish([each])
    team.kv.put(team.key, first.name)
    with pytest.raises(InvalidRequest, match="rolled back"):
        team.publish()
    for each in inputs[1:]:
        team.kv.delete(each)
    assert content(team.publish(inputs)) == inputs


def test_a_later_merge_with_a_lower_token_is_no_rollback(team):
    inputs = team.fresh()
    with team.kv.lock("held since long ago") as lock:
        team.publish(inputs)
        last = lock.publish(team.key, team.add, folder=team.folder, inputs=team.fresh())
    assert team.publish(inputs, merge=fail) == Path(last)


def test_results_with_equal_times_are_no_rollback(team):
    inputs = team.fresh(3)
    with team.kv.lock("lock") as lock:
        for each in inputs * 2:
            os.utime(lock.publish(team.key, team.add, folder=team.folder, inputs=[each]), (0, 0))
    assert team.current == inputs


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("old_token", [1, 10**6])
def test_after_an_import_recorded_inputs_are_skipped_whatever_their_tokens(team, old_token, is_compacted):
    kv, inputs = team.kv, team.fresh(2)
    names = [f"latest.{old_token + number}.0123456789ab-01234567" for number in range(2)]
    team.add(None, team.folder / names[1], inputs)
    for each, name in zip(inputs, names, strict=True):
        kv.put(each, f"{name}\n{team.key}")
    kv.put(team.key, names[1])
    for count in range(2, 5):
        if is_compacted:
            compact(kv)
        assert len(content(team.publish(inputs, merge=fail))) == count
        team.publish()


@pytest.mark.parametrize(
    ("value", "is_record"), [("total.41.9f2c07d1e6ab9f2c07d1e6ab9f2c07d1", True), ("done", False), ("", False)]
)
def test_a_value_of_the_user_is_refused_as_an_input_and_still_skips_once(team, caplog, value, is_record):
    path = team.publish()
    team.kv.put("shards/7", value)
    with nullcontext() if is_record else pytest.raises(InvalidRequest, match="no record of a merge"):
        assert team.publish(["shards/7"], merge=fail) == path
    with team.kv.lock("lock") as lock:
        assert lock.publish(team.key, fail, folder=team.folder, once="shards/7") == str(path)
    assert ("no record of a merge" in caplog.text) != is_record


def test_a_second_import_with_higher_revisions_is_no_rollback(team):
    """The first import has lowered the tokens, so the pointer's is below that of an older record."""
    kv, inputs = team.kv, team.fresh()
    for _ in range(9):
        kv.put("other", "")
    team.add(None, team.folder / "latest.2.0123456789ab-01234567", inputs)
    kv.put(inputs[0], f"latest.5.0123456789ab-01234567\n{team.key}")
    kv.put(team.key, "latest.2.0123456789ab-01234567")
    compact(kv)
    assert content(team.publish(inputs, merge=fail)) == inputs
