"""The console's comparison of a sweep: what differs between commands, and its copy of the sweep's jobs."""

import pytest

from raftkv import NewJob
from raftkv.jobs.queries.differences import DIFFERENT_LETTERS_MAX, differences
from raftkv.server.console import sweep_jobs
from raftkv.server.console.sweep_jobs import read_sweep
from tests.support.ended_jobs import End, finish


@pytest.mark.parametrize(
    ("commands", "common", "different"),
    [
        ([], "", []),
        (["train --lr 1", "train --lr 1"], "train --lr 1", ["", ""]),
        (["a", "b"], "", ["a", "b"]),
        (
            ["train --lr 0.1 --epochs 3 --bias -1 out", "train --lr 0.11 --epochs 3 --bias -2 out"],
            "train --lr … --epochs 3 --bias … out",
            ["--lr 0.1 --bias -1", "--lr 0.11 --bias -2"],
        ),
        (["train --seed 1", "train --amp --seed 1"], "train --seed 1 …", ["", "--amp"]),
        (["LR=1 train --out=a", "LR=2 train --out=b"], "LR=… train --out=…", ["LR=1 --out=a", "LR=2 --out=b"]),
        (["copy a b", "copy b a"], "copy … …", ["a b", "b a"]),
        (["a -n 1 && b -n 2", "a -n 2 && b -n 2"], "a -n … && b -n 2", ["-n 1", "-n 2"]),
        (
            ['{"lr": 1e-3, "net": "big", "seed": 1}', '{"lr": 0.1, "net": "big", "seed": 2}'],
            '{"lr": …, "net": "big", "seed": …}',
            ['"lr": 1e-3, "seed": 1', '"lr": 0.1, "seed": 2'],
        ),
    ],
)
async def test_what_differs(commands, common, different):
    assert await differences(commands) == (common, different)


async def test_a_long_word_is_not_cut_where_it_differs():
    _, found = await differences([f"train /{'data/' * 200}run-{number}" for number in range(2)])
    assert [text[-5:] for text in found] == ["run-0", "run-1"] and len(found[0]) <= DIFFERENT_LETTERS_MAX


async def test_the_copy_follows_all_changes(memory_cluster):
    jobs, sweep = memory_cluster.connect().jobs("jobs"), {"sweep": "lr"}
    first, *_ = [await jobs.submit(f"train {name}", job_id=name, labels=sweep) for name in ("z", "gone", "moved")]
    await jobs.submit("lr", job_id="lr.other", labels={"sweep": "lr2", "of": "lr"})
    last = await read_sweep(jobs._table, "lr", None)
    assert list(last.jobs) == ["z", "gone", "moved"]
    await finish(jobs, End(first, "succeeded", "0.5\n", ran_s=90))
    for name in ("gone", "moved"):
        await jobs.cancel(name)
        await jobs.remove(name)
    await jobs.submit("x", job_id="moved")
    await jobs.submit("train a", job_id="a", labels=sweep)
    found = await read_sweep(jobs._table, "lr", last)
    assert [(job.id, job.result, job.run_s) for job in found.jobs.values()] == [("z", "0.5", 90), ("a", "", None)]
    assert (found.common, found.different) == ("train …", {"z": "z", "a": "a"})


async def test_a_large_sweep_has_its_first_jobs_by_id(memory_cluster, monkeypatch):
    monkeypatch.setattr(sweep_jobs, "JOBS_MAX", 3)
    jobs, found = memory_cluster.connect().jobs("jobs"), None
    for added, removed, expected in (("bcd", "", "bcd"), ("ef", "", "bcd+"), ("a", "", "abc+"), ("", "abe", "cdf")):
        await jobs.submit_all([NewJob("x", job_id=name, labels={"sweep": "lr"}) for name in added])
        for name in removed:
            await jobs.cancel(name)
            await jobs.remove(name)
        found = await read_sweep(jobs._table, "lr", found)
        assert "".join(sorted(found.jobs)) + "+" * found.has_more == expected
