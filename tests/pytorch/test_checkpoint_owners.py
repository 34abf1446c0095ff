"""Several trainings, or several starts of one training, use one folder of `raftkv.torch.Checkpoints`."""

import errno
import os
import shutil
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest

import raftkv
import raftkv.torch

from .checkpoint_files import both_places, fail, names, old, steps, write


def job(job_id="a", submission="7/100.5", *, queue="jobs", token=10):
    return {
        "RAFTKV_JOB_ID": job_id,
        "RAFTKV_JOB_QUEUE": queue,
        "RAFTKV_JOB_SUBMISSION": f"{job_id}/{submission}",
        "RAFTKV_JOB_TOKEN": str(token),
    }


def run(round_, run_id="speech"):
    return {"TORCHELASTIC_RUN_ID": run_id, "RAFTKV_ROUND": str(round_)}


BY_HAND = {}
successions = pytest.mark.parametrize(
    ("first", "second"),
    [
        (run(1), run(2)),
        (job(), job(token=11)),
        (job() | run(1), job() | run(2)),
        (job() | run(5), job(token=11) | run(1)),
    ],
)


@pytest.fixture
def opened_by(tmp_path):
    def opened_by(variables, **options):
        with patch.dict(os.environ, variables):
            return raftkv.torch.Checkpoints(tmp_path, **options)

    return opened_by


@pytest.fixture
def slow_save():
    """Begins a save, and returns a function that writes its file and finishes it."""
    writing, folders = Future(), []

    def finish(checkpoints):
        folders[0].mkdir(exist_ok=True)
        (folders[0] / "slow").touch()
        writing.set_result(None)
        checkpoints.wait()

    def begin(checkpoints, step, in_place):
        checkpoints.save(step, lambda folder: folders.append(folder) or writing, in_place=in_place)
        return partial(finish, checkpoints)

    yield begin
    writing.cancel()


@pytest.mark.parametrize(
    ("writer", "name"),
    [
        (job("b"), "the job 'b'"),
        (job(queue="other"), "the job 'a' of the queue 'other'"),
        (job(submission="6/90.0"), "an earlier job with the id 'a'"),
        (job(submission="7/90.0"), "an earlier job with the id 'a'"),  # of another cluster, or lost in a restore
        (job(submission="6/"), "an earlier job with the id 'a'"),
        (BY_HAND, "a training that is no job"),
    ],
)
def test_a_job_uses_the_checkpoint_of_another_training_only_if_it_says_so(tmp_path, opened_by, writer, name):
    opened_by(writer).save(5, write)
    with pytest.raises(RuntimeError, match=f"checkpoint-5 was saved by {name}.*any_training=True"):
        opened_by(job())
    assert opened_by(job(), any_training=True, keep=1).last_step == 5
    assert opened_by(writer).last_step == 5, "a reader changes nothing"
    successor = opened_by(job(), any_training=True, keep=1)
    for step in (6, 7):
        successor.save(step, write)
    assert steps(tmp_path) == [5, 7] and opened_by(job()).last_step == 7


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (job(), job(token=3)),
        (job(), job(submission="7/")),
        (job(), {"RAFTKV_JOB_ID": "a"}),
        (BY_HAND, BY_HAND),
        (run(3), run(1, "another")),
    ],
)
def test_another_start_of_a_training_resumes_and_deletes_its_checkpoints(tmp_path, opened_by, first, second):
    opened_by(first).save(5, write)
    checkpoints = opened_by(second, keep=1)
    assert checkpoints.last_step == 5
    checkpoints.save(6, write)
    assert steps(tmp_path) == [6]


def test_a_start_by_hand_resumes_the_checkpoint_of_a_job_and_does_not_delete_it(tmp_path, opened_by):
    opened_by(job()).save(5, write)
    checkpoints = opened_by(BY_HAND, keep=1)
    assert checkpoints.last_step == 5
    for step in (6, 7):
        checkpoints.save(step, write)
    assert steps(tmp_path) == [5, 7]


@pytest.mark.parametrize("mark", ["", "jobs/lr.81f1c0074e0c", "done\n", "12", '{"step": 5}'])
def test_a_folder_of_0_10_belongs_to_the_job_that_saves_next(tmp_path, opened_by, mark):
    old(tmp_path, "checkpoint-5")
    (tmp_path / "checkpoint-5/complete").write_text(mark)
    if mark.startswith("jobs/"):
        with pytest.raises(RuntimeError, match=r"saved by the job 'lr\.81f1c0074e0c'"):
            opened_by(job("lr.32f69daf1677"))
    checkpoints = opened_by(job("lr.81f1c0074e0c"), keep=1)
    assert checkpoints.last_step == 5
    checkpoints.save(6, write)
    assert steps(tmp_path) == [6]
    with pytest.raises(RuntimeError, match="any_training"):
        opened_by(job())


@pytest.mark.parametrize("way", ["work", "claim"])
def test_a_python_worker_is_known_by_its_claim(tmp_path, shared_cluster, way):
    def train(claim):
        try:
            checkpoints = raftkv.torch.Checkpoints(tmp_path)
        except RuntimeError as error:
            seen.append(str(error))
        else:
            seen.append(checkpoints.last_step)
            checkpoints.save(checkpoints.last_step + 1, write)
        claim.fail("again", retry=False)

    def run_once():
        if way == "work":
            jobs.work(train, timeout=0)
        else:
            with jobs.claim() as claim:
                train(claim)

    seen = []
    with raftkv.Client(shared_cluster.endpoints) as kv, kv.jobs(tmp_path.name) as jobs:
        jobs.submit("train", job_id="a")
        run_once()
        jobs.retry("a")
        run_once()
        jobs.remove("a")
        jobs.submit("train", job_id="a")
        run_once()
    assert seen[:2] == [0, 1] and "an earlier job with the id 'a'" in seen[2]
    assert raftkv.torch.Checkpoints(tmp_path).last_step == 2, "the claim counts only in its block"


@both_places
@pytest.mark.parametrize("step", [50, 100, 200])
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (BY_HAND, BY_HAND),
        (job(), job("b", token=11)),
        (job(), job()),
        (job(), BY_HAND),
        (run(1), run(2, "another")),
        ({"TORCHELASTIC_RUN_ID": "1"}, {"TORCHELASTIC_RUN_ID": "1"}),
    ],
)
def test_of_two_trainings_at_once_the_second_to_save_is_refused(tmp_path, opened_by, first, second, step, in_place):
    one, other = opened_by(first, keep=1), opened_by(second, keep=1, any_training=True)
    one.save(100, write, in_place=in_place)
    with pytest.raises(RuntimeError, match=r"another training has saved .*checkpoint-100"):
        other.save(step, fail, in_place=in_place)
    one.save(101, write, in_place=in_place)
    assert names(tmp_path) == ["checkpoint-101"]


@both_places
@pytest.mark.parametrize("step", [4, 5, 6])
def test_of_two_trainings_that_save_at_once_one_is_refused(tmp_path, opened_by, slow_save, step, in_place):
    slow, fast = opened_by(BY_HAND), opened_by(BY_HAND)
    finish = slow_save(slow, 5, in_place)
    with pytest.raises(RuntimeError, match="another training"):  # noqa: PT012 (either one is refused)
        fast.save(step, write, in_place=in_place)
        finish()
    if not fast.last_step:
        finish()
    (kept,) = tmp_path.iterdir()
    assert names(kept) == ["complete", "state" if fast.last_step else "slow"]


def test_an_older_checkpoint_can_be_copied_back_during_a_training(tmp_path, opened_by):
    checkpoints = opened_by(BY_HAND)
    checkpoints.save(5, write)
    shutil.copytree(tmp_path / "checkpoint-5", tmp_path / "checkpoint-2")
    checkpoints.save(6, write)
    assert steps(tmp_path) == [2, 5, 6]


@both_places
@successions
def test_a_cut_off_group_saves_only_until_its_successor_does(tmp_path, opened_by, first, second, in_place):
    cut_off, successor = opened_by(first, keep=1), opened_by(second, keep=1)
    cut_off.save(30, write, in_place=in_place)
    successor.save(10, write, in_place=in_place)
    with pytest.raises(RuntimeError, match="checkpoint-10 belongs to a later start"):
        cut_off.save(40, fail, in_place=in_place)
    assert steps(tmp_path) == [10, 30]
    successor.save(30, fail, in_place=in_place)
    successor.save(40, write, in_place=in_place)
    assert names(tmp_path) == ["checkpoint-40"]


@both_places
def test_a_save_that_a_cut_off_group_has_begun_is_not_marked(tmp_path, opened_by, slow_save, in_place):
    finish = slow_save(opened_by(run(1)), 5, in_place)
    opened_by(run(2)).save(3, write, in_place=in_place)
    with pytest.raises(RuntimeError, match="later start"):
        finish()
    assert names(tmp_path) == ["checkpoint-3"]


def test_two_groups_never_mix_their_files(tmp_path, opened_by):
    cut_off, successor = opened_by(run(1)), opened_by(run(2))
    successor.save(5, lambda folder: cut_off.save(5, lambda other: (other / "earlier").touch()) or write(folder))
    assert names(tmp_path) == ["checkpoint-5"] and names(tmp_path / "checkpoint-5") == ["complete", "earlier"]


@both_places
@pytest.mark.parametrize("is_begun_before_the_start", [False, True])
def test_a_successor_waits_while_a_cut_off_group_writes_in_place(
    tmp_path, opened_by, slow_save, in_place, is_begun_before_the_start
):
    successor = opened_by(run(2))
    finish = slow_save(opened_by(run(1)), 5, True)
    if is_begun_before_the_start:
        successor = opened_by(run(2))
    successor.save(3, write, in_place=in_place)
    with patch("raftkv.torch.checkpoint_folder.OTHER_SAVE_S", 0), pytest.raises(RuntimeError, match="still writes"):
        successor.save(5, fail, in_place=in_place)
    with ThreadPoolExecutor() as pool:
        saving = pool.submit(successor.save, 5, write, in_place=in_place)
        has_waited = not wait([saving], 0.2).done
        with pytest.raises(RuntimeError, match="later start"):
            finish()
        saving.result(60)
    assert has_waited and names(tmp_path / "checkpoint-5") == ["complete", "state"]


@pytest.mark.parametrize("call", range(1, 4))
def test_a_cut_off_group_that_cleans_up_slowly_does_not_remove_the_save_of_its_successor(
    tmp_path, opened_by, monkeypatch, call
):
    """The successor saves while the other group is paused before one of the renames of its removal."""

    def rename(path, target):
        if next(calls) == call:
            monkeypatch.setattr(Path, "rename", plain_rename)
            with suppress(RuntimeError):  # It gives up its wait at once.
                successor.save(5, write, in_place=True)
        return plain_rename(path, target)

    cut_off, successor = opened_by(run(1)), opened_by(run(2))
    calls, plain_rename = count(1), Path.rename
    monkeypatch.setattr("raftkv.torch.checkpoint_folder.OTHER_SAVE_S", 0)
    monkeypatch.setattr(Path, "rename", rename)
    with pytest.raises(OSError, match="broken"):
        cut_off.save(5, fail, in_place=True)
    assert Path.rename is plain_rename, "the successor has had its turn"
    successor.save(5, write, in_place=True)
    assert names(tmp_path) == ["checkpoint-5"] and names(tmp_path / "checkpoint-5") == ["complete", "state"]


@pytest.mark.parametrize("has_locks", [False, True])
def test_a_cut_off_group_does_not_take_the_folder_of_a_save(tmp_path, opened_by, slow_save, monkeypatch, has_locks):
    if not has_locks:
        monkeypatch.setattr("fcntl.flock", no_locks)
    cut_off = opened_by(run(1))
    finish = slow_save(opened_by(run(2)), 5, True)
    with pytest.raises(RuntimeError, match="later start"):
        cut_off.save(5, write, in_place=True)
    finish()
    assert names(tmp_path / "checkpoint-5") == ["complete", "slow"]


def no_locks(*_):
    raise OSError(errno.ENOSYS, "this file system has no locks")


def test_without_locks_a_folder_with_the_files_of_two_groups_is_no_checkpoint(opened_by, slow_save, monkeypatch):
    monkeypatch.setattr("fcntl.flock", no_locks)
    finish = slow_save(opened_by(run(1)), 5, True)
    successor = opened_by(run(2))
    for step in (3, 5):
        successor.save(step, write, in_place=True)
    with pytest.raises(RuntimeError, match="later start"):
        finish()
    assert opened_by(run(3)).last_step == 3
