"""`list(after=)` gives the next page."""

import copy
import pickle
from dataclasses import asdict

import pytest

import raftkv


@pytest.mark.parametrize("state", [None, "cancelled"])
@pytest.mark.parametrize("newest_first", [False, True])
async def test_pages_continue_after_a_removed_job(jobs, state, newest_first):
    for name in "ebdac":
        await jobs.submit("x", job_id=name)
        await jobs.cancel(name)
    pages, last = [], None
    while page := await jobs.list(state=state, limit=2, newest_first=newest_first, after=last):
        pages.append("".join(job.id for job in page))
        last = page[-1]
        await jobs.remove(last.id)
    assert pages == (["ca", "db", "e"] if newest_first else ["eb", "da", "c"])


async def test_the_other_direction_gives_the_previous_page(jobs):
    for name in "ebdac":
        await jobs.submit("x", job_id=name)
    listed = await jobs.list()
    assert [job.id for job in await jobs.list(limit=2, newest_first=True, after=listed[3])] == ["d", "b"]


async def test_a_listed_job_is_like_any_other(jobs):
    await jobs.submit("x", job_id="a")
    (listed,), shown = await jobs.list(), await jobs.show("a")
    assert (listed, vars(listed), asdict(listed), repr(listed)) == (shown, vars(shown), asdict(shown), repr(shown))
    assert pickle.dumps(listed) == pickle.dumps(shown)
    assert pickle.loads(pickle.dumps(listed)) == copy.copy(listed) == copy.deepcopy(listed) == shown
    # Libraries that compare or encode objects prefer slots, or read every name of `dir`.
    assert not hasattr(listed, "__slots__")
    assert [name for name in dir(listed) if not hasattr(shown, name)] == []


async def test_only_a_listed_job_knows_its_place(jobs):
    await jobs.submit("x", job_id="a")
    (listed,) = await jobs.list()
    for after in ("a", 1, copy.copy(listed), await jobs.show("a")):
        with pytest.raises(raftkv.errors.InvalidRequest, match="after"):
            await jobs.list(after=after)
