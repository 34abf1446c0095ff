"""A record skips its input only if the pointer's result has that input."""

import os
from contextlib import nullcontext, suppress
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
        for left in undone:  # The refusal lasts until the last of their records is gone.
            for each in (*inputs, "merged/another"):
                with pytest.raises(InvalidRequest, match=f"rolled back to {good}, but '{left}'"):
                    publish(each)
            kv.delete(left)
        assert [content(publish(each)) for each in inputs][-1] == inputs


def test_a_merge_without_inputs_does_not_hide_a_rollback(team):
    good, _ = team.publish(), team.publish()
    team.kv.put(team.key, good.name)
    with team.kv.lock("lock") as lock, pytest.raises(InvalidRequest, match="rolled back"):
        lock.publish(team.key, fail, folder=team.folder)


@pytest.mark.parametrize("keep", [None, 9])
def test_a_pointer_without_records_can_be_set_to_anything(team, keep):
    def publish():
        with team.kv.lock("lock") as lock:
            return Path(lock.publish(team.key, copy, folder=team.folder, keep=keep)).name

    def copy(old, new):
        Path(new).write_text(Path(old).name if old else "")

    (team.folder / "by-hand").touch()
    first, second = publish(), publish()
    for name in (first, second, "by-hand", first):
        team.kv.put(team.key, name)
        last = publish()
        assert (team.folder / last).read_text() == name
    assert (team.undo(last), team.kv.get_text(team.key)) == ([], first)


def test_a_result_that_was_made_by_hand_needs_the_word_of_the_user_that_it_has_the_inputs(team):
    inputs = team.fresh(2)
    team.add(team.publish(inputs[:1]), team.folder / "tuned", [])
    team.kv.put(team.key, "tuned")
    with pytest.raises(InvalidRequest, match=f"may lack recorded inputs .* and then delete '{team.history_key}'"):
        team.publish(inputs)
    team.kv.delete(team.history_key)
    assert content(team.publish(inputs)) == content(team.publish(inputs, merge=fail)) == inputs


def test_merges_that_write_no_history_can_come_in_between(team):
    for publish in (team.publish_without_history, team.publish) * 3:
        publish()
    team.check()
    assert len(team.current) == 6


def test_a_rollback_from_before_the_history_is_shown_by_the_tokens(team):
    inputs = team.fresh(2)
    good, _ = (team.publish_without_history([each]) for each in inputs)
    team.kv.put(team.key, good.name)
    with pytest.raises(InvalidRequest, match="rolled back"):
        team.publish(inputs)


def test_a_rollback_to_a_result_from_before_an_import_is_refused_despite_its_higher_token(team):
    names = [f"latest.{10**6 + number}.0123456789ab-01234567" for number in range(2)]
    for name in names:
        team.add(None, team.folder / name, [])
    team.kv.put(team.key, names[1])
    team.publish()
    team.kv.put(team.key, names[0])
    with pytest.raises(InvalidRequest, match="rolled back"):
        team.publish()


@pytest.mark.parametrize("keep", [None, 1])
def test_the_record_of_an_undone_merge_is_refused_if_it_comes_back(team, keep):
    team.keep, inputs = keep, team.fresh(2)
    for each in inputs:
        team.publish([each])
    record = team.kv.get(inputs[1])
    team.undo(inputs[1])
    for _ in range(3):
        team.publish()
    team.kv.put(inputs[1], record)
    with pytest.raises(InvalidRequest, match=f"'{inputs[1]}' records a merge that was undone"):
        team.publish(inputs)
    team.kv.delete(inputs[1])
    team.publish(inputs)
    team.check()


def test_an_input_whose_record_was_deleted_is_not_added_again(team):
    first = team.publish(inputs := team.fresh())
    team.kv.delete(inputs[0])
    last = team.publish()
    with pytest.raises(InvalidRequest, match=f"has had that input since {first.name}"):
        team.publish(inputs)
    team.kv.put(inputs[0], first.name)
    assert team.publish(inputs, merge=fail) == last
    team.kv.delete_prefix("merged/")
    team.kv.delete(team.key)
    assert content(team.publish(inputs)) == inputs


def test_a_deleted_pointer_does_not_begin_an_empty_result_while_its_inputs_are_recorded(team):
    last = team.publish()
    team.kv.delete(team.key)
    with pytest.raises(InvalidRequest, match=f"was deleted, .* set the key to {last.name}"):
        team.publish()
    team.kv.put(team.key, last.name)
    team.publish()
    team.check()


def test_a_failed_draft_is_not_taken_for_a_later_result(team):
    first = team.publish()
    with suppress(ValueError):
        team.publish(merge=fail)
    (draft,) = team.files - {first.name}
    team.kv.put(team.key, draft)
    with pytest.raises(InvalidRequest, match=f"set the key back to {first.name}"):
        team.publish()


def test_a_rollback_of_a_merge_that_has_written_no_history_is_refused(team):
    good = team.publish()
    team.publish_without_history(inputs := team.fresh())
    team.kv.put(team.key, good.name)
    with pytest.raises(InvalidRequest, match="rolled back"):
        team.publish(inputs)


def test_an_input_that_was_excluded_stays_so_after_an_undo(team):
    good, later = team.publish(), team.publish()
    team.kv.put("merged/bad", later.name)
    team.undo(later.name)
    assert team.publish(["merged/bad"], merge=fail) == good


def test_the_records_of_a_deleted_pointer_that_had_a_seed_are_refused(team):
    team.add(None, team.folder / "base", [])
    team.kv.put(team.key, "base")
    team.publish(inputs := team.fresh())
    team.kv.delete(team.key)
    team.kv.delete(team.history_key)
    team.publish()
    with pytest.raises(InvalidRequest, match="another or a deleted key"):
        team.publish(inputs)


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


@pytest.mark.parametrize("argument", [{"once": "shards/7"}, {"inputs": ["shards/7"]}])
@pytest.mark.parametrize("value", ["done", "", "/data/shard-7", "two\nlines", "train.7.manifest"])
def test_a_value_of_the_user_is_refused_until_it_is_the_name_of_a_result(team, argument, value):
    path = team.publish()
    team.kv.put("shards/7", value)
    with team.kv.lock("lock") as lock:
        with pytest.raises(InvalidRequest, match="no record of a merge"):
            lock.publish(team.key, fail, folder=team.folder, **argument)
        team.kv.put("shards/7", path.name)
        assert lock.publish(team.key, fail, folder=team.folder, **argument) == str(path)


def test_the_records_that_a_script_has_written_before_publish_still_count(team):
    name = "total.41.9f2c07d1e6ab9f2c07d1e6ab9f2c07d1"
    team.add(None, team.folder / name, ["shards/7"])
    for key in (team.key, "shards/7"):
        team.kv.put(key, name)
    assert team.publish() == team.publish(["shards/7"], merge=fail)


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
