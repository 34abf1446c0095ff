"""`raftkv.torch.Checkpoints` on three ranks, of which one fails. No rank hangs, and all have the same outcome."""

import os

import pytest

import raftkv.torch

from .programs import SCRIPTS, output_of

KILLS = [("write", 2), ("mark", 0)]
MORE_KILLS = [("step", 0), ("step", 2), ("begin", 0), ("see", 0), ("see", 2), ("write", 0), ("sync", 0), ("sync", 2)]


@pytest.fixture
def run(fork, tmp_path):
    """Runs a function of the script on all ranks, and returns their exit codes and their output."""

    def run(*words):
        ranks = [fork(SCRIPTS / "failing_saves.py", rank, tmp_path, *words) for rank in range(3)]
        return [rank.wait(120) for rank in ranks], [*map(output_of, ranks)]

    return run


@pytest.mark.parametrize("scenario", ["each_phase_fails", "ranks_disagree", "a_slow_rank_outlasts_the_report"])
def test_all_ranks_raise_and_can_save_again(run, scenario):
    codes, said = run(scenario)
    assert codes == [0, 0, 0], "\n".join(said)
    assert ("all of them must call `save`" in said[0]) == (scenario == "ranks_disagree")


def test_a_failed_rank_does_not_wait_for_ranks_in_a_barrier(run, tmp_path):
    codes, said = run("a_write_fails_before_a_barrier")
    assert codes == [1, 1, 1] and "OSError: broken" in said[0], "\n".join(said)
    assert raftkv.torch.Checkpoints(tmp_path / "shared").last_step == 0


@pytest.mark.parametrize(
    ("phase", "culprit"), [*KILLS, *(pytest.param(*case, marks=pytest.mark.long) for case in MORE_KILLS)]
)
def test_a_killed_rank_fails_the_others_and_the_next_start_cleans_up(run, tmp_path, phase, culprit):
    codes, said = run("a_rank_is_killed", phase, culprit)
    assert codes == [9 if rank == culprit else 1 for rank in range(3)], "\n".join(said)
    checkpoints = raftkv.torch.Checkpoints(tmp_path / "shared")
    assert checkpoints.last_step == 1
    checkpoints.save(2, lambda folder: (folder / "state").touch())
    assert sorted(os.listdir(tmp_path / "shared")) == ["checkpoint-1", "checkpoint-2"]
