"""The rules of `keep`, `inputs` and `undo`, one at a time. test_interrupted_merges.py interrupts them."""

import errno
import json
import os
import shutil
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest

import raftkv
from raftkv.errors import InvalidRequest, OutcomeUnknown, PreconditionFailed, Unreachable
from raftkv.locks import pointer
from tests.unit.locks.merge_team import content, fail, touch

# ruff: noqa: ASYNC240


def leave_draft(team, **options):
    before = team.files
    with suppress(ValueError):
        team.publish(merge=fail, **options)
    (draft,) = team.files - before
    return draft


def restore(monkeypatch):
    async def another_id(_):
        return "another"

    monkeypatch.setattr(pointer.Pointer, "_read_cluster_id", another_id)


def test_without_keep_nothing_is_deleted_and_a_merge_can_be_undone(team):
    leave_draft(team, keep=None)
    inputs = team.fresh(4)
    for each in inputs:
        team.publish([each], keep=None)
    assert (team.undo(inputs[1]), team.current, len(team.files)) == (inputs[1:], inputs[:1], 5)


@pytest.mark.slow
@pytest.mark.parametrize(("characters", "count", "listed"), [(20, 120, 101), (10_000, 12, 8)])
def test_merges_without_keep_leave_a_short_history_and_do_not_cost_keep_its_files(team, characters, count, listed):
    own = [team.publish() for _ in range(2)]
    others = [team.publish([team.fresh()[0].ljust(characters, "x")], keep=None).name for _ in range(count)]
    assert list(team.kept) == [each.name for each in own] + others[-listed:]
    with pytest.raises(InvalidRequest, match="are unknown"):
        team.undo(own[1].name)
    assert len(team.undo(others[1 - listed])) == listed - 1
    team.publish()
    assert (set(others) <= team.files, any(each.exists() for each in own)) == (True, False)


def test_space_is_freed_before_the_merge_also_within_one_hold(team):
    def add(old, new, todo):
        counts.append(len(team.files))
        fail(old, new, todo) if len(counts) % 3 else team.add(old, new, todo)

    counts = []
    with team.kv.lock("lock") as lock:
        for _ in range(12):
            with suppress(ValueError):
                lock.publish(team.key, add, folder=team.folder, inputs=team.fresh(), keep=2)
    assert counts == [0, 0, 0, 1, 1, 1, 2, 2, 2, 2, 2, 2]


def test_a_late_commit_cannot_publish_a_deleted_draft(team, monkeypatch):
    team.publish()
    commit = pointer.Pointer.commit

    async def late(*args):
        monkeypatch.setattr(pointer.Pointer, "commit", commit)
        leave_draft(team, lock="second")
        await commit(*args)

    monkeypatch.setattr(pointer.Pointer, "commit", late)
    with pytest.raises(PreconditionFailed):
        team.publish()
    team.check()


def test_a_draft_that_a_paused_merge_creates_late_is_deleted(team):
    def paused(old, new, todo):
        for _ in range(10):
            team.publish(lock="second")
        Path(new).touch()

    with pytest.raises(PreconditionFailed):
        team.publish(merge=paused)
    team.publish()
    assert len(team.files) == 3


def test_an_outage_before_the_merge_is_no_unknown_outcome(team, monkeypatch):
    async def unanswered(*_):
        raise OutcomeUnknown("no answer")

    monkeypatch.setattr(pointer.Pointer, "save_history", unanswered)
    with pytest.raises(Unreachable) as raised:
        team.publish()
    assert (raised.value.may_have_happened, team.files) == (False, set())


@pytest.mark.parametrize("keep", [2, None])
@pytest.mark.parametrize("kind", ["relative", "absolute", "whole", "other mount", "through the folder"])
def test_a_result_with_a_symbolic_link_keeps_its_target(team, caplog, kind, keep):
    first = team.publish()
    targets = {"relative": f"../{first.name}", "absolute": first, "other mount": f"/no/such/{first.name}"}

    def link(old, new, todo):
        if kind == "whole":
            os.symlink(first.name, new)
        else:
            os.mkdir(new)
            os.symlink(targets.get(kind, ".."), f"{new}/base")

    team.publish(merge=link, keep=keep)
    for _ in range(4):
        team.publish(merge=touch)
    assert content(first)
    assert caplog.text.count("will never delete") == 1


@pytest.mark.slow
@pytest.mark.parametrize("target", ["{}", "{}/", "{}/x", "/mounted/elsewhere/{}"])
def test_a_link_in_the_folder_pins_and_links_to_elsewhere_are_not_followed(team, tmp_path_factory, target):
    base = tmp_path_factory.mktemp("base")
    (base / "weights").touch()

    def link(old, new, todo):
        team.add(old, new, todo)
        os.symlink(base, f"{new}/base")
        os.symlink("x", f"{new}/z")

    pinned = team.publish(merge=link)
    os.symlink(target.format(pinned.name), team.folder / "in-production")
    for _ in range(25):
        team.publish(merge=link)
    assert (len(team.files), bool(content(pinned))) == (5, True)
    (team.folder / "in-production").unlink()
    team.publish()
    assert (len(team.files), (base / "weights").exists()) == (3, True)


@pytest.mark.parametrize("change", ["restore", "import", "delete", "path", "draft"])
def test_in_doubt_nothing_earlier_is_deleted(team, monkeypatch, caplog, change):
    first, draft, kv = team.publish(), leave_draft(team), team.kv
    kv.delete_prefix("merged/")
    match change:
        case "restore":
            restore(monkeypatch)
        case "import":
            kv.put(team.history_key, kv.get(team.history_key))
        case "delete":
            kv.delete(team.key)
        case "path":
            kv.put(team.key, f"{first.name}/x")
        case "draft":
            kv.put(team.key, draft)
    for _ in range(5):
        team.publish(merge=touch)
    assert {first.name, draft} <= team.files
    assert len(team.files) == 2 + 3
    assert caplog.text.count(f"will never delete {first.name}") == 1


def test_a_copied_history_deletes_nothing_of_the_original(team):
    first = team.publish()
    team.kv.put("b/latest", first.name)
    for _ in range(2):  # the version of the original
        team.kv.put("raftkv.results/b/latest", team.kv.get(team.history_key))
    team.key = "b/latest"
    for _ in range(4):
        team.publish()
    assert content(first)


def test_a_seed_is_never_deleted_and_undo_returns_to_it(team):
    team.add(None, team.folder / "base", ["seed"])
    team.kv.put(team.key, "base")
    bad = team.publish()
    assert len(team.undo(str(bad))) == 1
    assert team.current == ["seed"]
    for _ in range(5):
        team.publish()
    assert team.files == {"base", *team.kept}


def test_the_refusal_after_a_restore_leads_to_a_result_with_each_input_once(team, monkeypatch):
    kv, inputs = team.kv, team.fresh(6)
    team.publish(inputs[:1])
    backup = kv.get_prefix("")
    newest = [team.publish([each]) for each in inputs[1:5]][-1]
    kv.delete_prefix("merged/")
    for each in backup:
        kv.put(each.key, each.value)
    restore(monkeypatch)
    with pytest.raises(
        InvalidRequest, match=r"first run `raftkv put INPUT RESULT` .* then `raftkv put POINTER RESULT`"
    ):
        team.publish(inputs)
    kv.put(team.key, newest.name)
    with pytest.raises(InvalidRequest, match="put its name into the keys of all unrecorded inputs"):
        team.publish(inputs)
    for key in inputs[1:5]:
        kv.put(key, newest.name)
    kv.delete(team.history_key)
    for _ in range(2):
        assert content(team.publish(inputs)) == inputs


def test_a_pointer_that_was_set_back_is_refused_until_it_is_undone_or_put_back(team):
    inputs = team.fresh(3)
    good, bad, last = (team.publish([each]) for each in inputs)
    team.kv.put(team.key, good.name)
    with pytest.raises(
        InvalidRequest, match=f"undo {bad.name} to keep that result, or set the key back to {last.name}"
    ):
        team.publish()
    assert team.undo(bad.name) == inputs[1:]
    team.kv.put(team.key, last.name)
    with pytest.raises(InvalidRequest, match=f": set the key back to {good.name}"):
        team.publish()
    team.kv.put(team.key, good.name)
    assert content(team.publish(inputs)) == inputs


def test_a_long_undo_does_not_show_readers_the_results_from_which_the_pointer_was_set_back(team):
    team.keep = 9
    good, bad, *_ = (team.publish(team.fresh(100)) for _ in range(4))
    first = team.kv.put(team.key, good.name).revision
    assert len(team.undo(bad.name)) == 300
    revisions = range(first, team.kv.get_kv(team.key).mod_revision + 1)
    assert {team.kv.range(team.key, revision=each).kvs[0].text for each in revisions} == {good.name}


def test_the_stored_form_of_a_history_stays_readable(team):
    names = [f"latest.{token}.0123456789ab-01234567" for token in range(1, 6)]
    for name in names:
        team.add(None, team.folder / name, [])
    team.kv.put(team.key, names[2])
    team.kv.put(
        team.history_key,
        '{"format":1,"written_as":["1","raftkv.results/a/latest",1],"results":['
        f'{{"name":"{names[1]}","inputs":null,"is_own":false,"undone_by":""}},'
        f'{{"name":"{names[2]}","inputs":["m/3"],"is_own":true,"undone_by":""}},'
        f'{{"name":"{names[3]}","inputs":["m/4"],"is_own":true,"undone_by":"m/4"}}],'
        f'"draft":"{names[4]}","trash":["{names[0]}"]}}',
    )
    assert team.undo("m/4") == ["m/4"]
    assert team.files & set(names) == set(names)
    team.publish(keep=1)
    assert team.files & set(names) == set(names[1:3])


def test_undo_returns_the_missing_inputs_in_the_order_of_their_merges(team):
    team.keep = 9
    first, *others = reversed(team.fresh(5))
    team.publish([first])
    bad = team.publish(others[:2])
    team.publish(others[2:])
    before = team.files
    assert team.undo(others[1]) == team.undo(others[0]) == team.undo(bad.name) == others
    assert (team.current, team.files) == ([first], before)
    team.publish(others[2:])
    assert team.undo(others[1]) == others[:2]
    team.check()


def test_undo_refuses_what_it_cannot_prove(team):
    first, second = team.publish(), team.publish()
    with pytest.raises(InvalidRequest, match="no result from before"):
        team.undo(first.name)
    with pytest.raises(InvalidRequest, match="no input"):
        team.undo("typo")
    first.rename(team.folder / "moved")
    with pytest.raises(InvalidRequest, match="is that the shared folder"):
        team.undo(second.name)
    for publish in (team.publish_without_history, team.publish):
        last = publish(keep=5)
        with pytest.raises(InvalidRequest, match="the inputs since then are unknown"):
            team.undo(second.name)
    assert team.undo(last.name)
    team.check()


def test_a_forged_history_names_no_other_path(team, tmp_path_factory):
    team.publish()
    victims = [tmp_path_factory.mktemp("other") / "latest.1.0123456789ab", team.folder / "latest", team.folder / "a"]
    fields = json.loads(team.kv.get(team.history_key))
    fields["written_as"][2] += 1
    fields["trash"] = [str(victims[0]), "latest", "a", "", ".", ".."]
    team.kv.put(team.history_key, json.dumps(fields))
    for each in victims:
        each.touch()
    team.publish()
    assert all(each.exists() for each in victims)


@pytest.mark.parametrize("value", ["done", "[]", '{"format": 2}'])
def test_a_history_that_cannot_be_read_is_left_alone(team, value):
    team.kv.put(team.history_key, value)
    with pytest.raises(InvalidRequest, match="no history of results that this version can read"):
        team.publish()
    assert team.kv.get_text(team.history_key) == value


@pytest.mark.slow
def test_a_file_that_cannot_be_deleted_stops_no_merge(team, monkeypatch, caplog):
    def refuse(path):
        raise OSError(errno.EACCES, "not allowed")

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", refuse)
        for _ in range(30):
            team.publish()
    assert "will try again" in caplog.text
    team.publish()
    assert len(team.files) == 3


def test_a_read_only_result_is_deleted_and_its_hard_links_stay_read_only(team, monkeypatch):
    def as_a_user(path):  # Root may delete anything.
        if any(not os.stat(folder).st_mode & 0o200 for folder, _, _ in os.walk(path)):
            raise PermissionError(errno.EACCES, "read-only")
        rmtree(path)

    def protect(old, new, todo):
        os.makedirs(f"{new}/shards")
        os.link(f"{old}/shards/0", f"{new}/shards/0") if old else Path(new, "shards/0").touch(0o444)
        for folder in (f"{new}/shards", new):
            os.chmod(folder, 0o555)

    rmtree = shutil.rmtree
    monkeypatch.setattr(shutil, "rmtree", as_a_user)
    last = [team.publish(merge=protect) for _ in range(5)][-1]
    assert (len(team.files), (last / "shards/0").stat().st_mode & 0o222) == (3, 0)


def test_an_input_that_is_no_text_can_be_merged_again_after_an_undo(team):
    team.publish(merge=touch)
    team.publish([b"merged/\xff"], merge=touch)
    team.publish(team.undo(b"merged/\xff"), merge=touch)
    assert team.kv.get(b"merged/\xff")


def test_a_folder_is_deleted_where_a_full_disk_refuses_to_rename_it(team, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(os, "rename", refuse)
    for _ in range(5):
        team.publish()
    assert len(team.files) == 3


@pytest.mark.slow
def test_a_history_above_its_limit_is_refused_before_the_merge(team):
    def publish(keep):
        return team.publish([each.ljust(2000, "x") for each in team.fresh(100)], keep=keep)

    publish(5), publish(5)
    with pytest.raises(InvalidRequest, match="lower `keep`"):
        publish(5)
    assert len(team.files) == 2
    assert len(content(publish(1))) == 300


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"keep": 0}, "at least 1"),
        ({"keep": True}, "at least 1"),
        ({"keep": 1.5}, "a number of results"),
        ({"keep": timedelta(days=7)}, "a number of results"),
        ({"keep": 2, "folder": "s3://bucket"}, "cannot delete"),
        ({"inputs": "merged/1"}, "a list of keys"),
        ({"inputs": ["merged/1"], "once": "merged/2"}, "takes the place of `once`"),
        ({"inputs": ["merged/1", ""]}, "a key of its own"),
        ({"inputs": ["model"]}, "a key of its own"),
    ],
)
def test_mistakes_are_refused_before_the_merge(team, options, message):
    with team.kv.lock("lock") as lock, pytest.raises(InvalidRequest, match=message):
        lock.publish("model", fail, **{"folder": team.folder, **options})


def test_empty_inputs_do_nothing_before_the_first_result(team):
    with team.kv.lock("lock") as lock:
        assert lock.publish(team.key, fail, folder=team.folder, inputs=[], keep=2) is None
    assert (team.kv.count(""), team.files) == (0, set())


def test_below_a_url_undo_needs_the_word_of_the_user_that_the_result_exists(team):
    team.folder, team.keep, inputs = "s3://bucket", None, team.fresh(2)
    good, _ = (team.publish([each], merge=lambda *_: None) for each in inputs)
    with pytest.raises(InvalidRequest, match=f"cannot see whether '{good.name}'"):
        team.undo(inputs[1])
    team.kv.put(team.key, good.name)
    assert (team.undo(inputs[1]), team.kv.count("merged/")) == (inputs[1:], 1)


async def test_asyncio_merges_and_undoes_many_inputs(raftkv_cluster, tmp_path):
    async def add(old, new, todo):
        sizes.append(len(todo))
        Path(new).write_text(" ".join([*(Path(old).read_text().split() if old else []), *todo]))
        todo.clear()

    sizes, inputs = [], [f"merged/{number:03}" for number in range(351)]
    async with raftkv.AsyncClient() as kv, kv.lock("a") as lock:
        for some, merged in ((inputs[:1] * 2, inputs[:1]), (iter(inputs), inputs), (inputs, inputs), ([], inputs)):
            path = await lock.publish("total.txt", add, folder=tmp_path, inputs=some, keep=9)
            assert Path(path).read_text().split() == merged
        assert sizes == [1, 100, 100, 100, 50]
        assert await lock.undo("total.txt", inputs[50], folder=tmp_path) == inputs[1:]
        assert await kv.count("merged/") == 1
