"""A result is stored whole, or the worker says that it is not."""

import json
from array import array
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest

DAY = date(2030, 1, 2)
NOT_STORED = "raftkv: the result was not stored, because it is too large or cannot be converted to JSON"


@dataclass
class Scores:
    loss: float
    seen: set


class Array:
    """As in NumPy and PyTorch, its text leaves values out."""

    def __init__(self, *shape):
        self.shape = shape
        self.was_copied = False

    def tolist(self):
        self.was_copied = True
        return [0.125] * self.shape[0] if self.shape else 7

    def __repr__(self):
        return "array([0.125, ...])"


class Series(Array):
    """As in pandas, `tolist` drops its keys."""

    def keys(self):
        return ["loss"]


class Sparse(Array):
    def tolist(self):
        raise RuntimeError("it has no storage")


@pytest.fixture(params=["returned", "completed"])
def stored(request, jobs):
    async def run(result, payload="x"):
        async def handler(claim):
            return result if request.param == "returned" else await claim.complete(result)

        await jobs.submit(payload, job_id="a")
        await jobs.work(handler, timeout=0)
        job = await jobs.show("a")
        assert (job.state, job.attempt) == ("succeeded", 1)
        return job.result

    return run


@pytest.mark.parametrize(
    "result", [Path("/m/a.pt"), DAY, datetime(2030, 1, 2, tzinfo=UTC), UUID(int=7), Decimal("0.10")]
)
async def test_a_single_value_stays_its_text_without_quotes(stored, result, caplog):
    assert await stored(result) == str(result)
    assert not caplog.messages


@pytest.mark.slow
@pytest.mark.parametrize(("count", "payload_bytes"), [(200_000, 1), (20_000, 1_000_000), (10**6, 1)])
async def test_a_job_whose_array_does_not_fit_stays_a_success(stored, count, payload_bytes, caplog):
    result = Array(count)
    assert await stored(result, "x" * payload_bytes) == NOT_STORED
    assert count < 10**6 or not result.was_copied
    (warning,) = caplog.messages
    assert "job a " in warning and "too large" in warning


@pytest.mark.parametrize("result", ["x" * 2**20, {"text": "x" * 2**20}], ids=["text", "dict"])
async def test_a_returned_value_that_does_not_fit_leaves_no_part(jobs, result):
    async def handler(claim):
        return result

    await jobs.submit("x", job_id="a")
    await jobs.work(handler, timeout=0)
    job = await jobs.show("a")
    assert (job.state, job.result) == ("succeeded", NOT_STORED)


async def test_a_label_stays_the_text_by_which_stored_jobs_are_found(jobs):
    job = await jobs.submit("x", labels={"day": DAY, "days": [DAY]})
    assert job.labels == {"day": "2030-01-02", "days": str([DAY])}


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (array("i", [1, 2]), [1, 2]),
        (Scores(0.5, {1}), {"loss": 0.5, "seen": [1]}),
        ({"best": Array(), "vector": Array(1536)}, {"best": 7, "vector": [0.125] * 1536}),
        ([(Path("/m"), datetime(2030, 1, 2, tzinfo=UTC)), None], [["/m", "2030-01-02T00:00:00+00:00"], None]),
        ({DAY: Decimal("0.10"), Array(): True}, {"2030-01-02": "0.10", "7": True}),
    ],
)
async def test_arrays_dates_and_paths_become_json(stored, result, expected, caplog):
    assert json.loads(await stored(result)) == expected
    assert not caplog.messages


CIRCLE = [DAY]
CIRCLE.append(CIRCLE)


@pytest.mark.parametrize(
    ("result", "cause"),
    [
        ({"model": object()}, "object"),
        ({(1, 2): 3}, "tuple"),
        (Series(1), "Series"),
        ([Sparse(1)], "no storage"),
        ({DAY: 1, "2030-01-02": 2}, "keys"),
        (CIRCLE, "recursion"),
    ],
)
async def test_any_other_result_leaves_no_part(stored, result, cause, caplog):
    assert await stored(result) == NOT_STORED
    (warning,) = caplog.messages
    assert "job a " in warning and cause in warning
