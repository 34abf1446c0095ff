"""The table by which a claim ends, and what each of its rows does to a job and to an item."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from raftkv.client.recipes.base.ending import Ending, ending_of
from raftkv.client.recipes.base.open_block import EXIT_CODE, Stopped
from raftkv.errors import FencingTokenStale, LockLost, NotAcquired

ALL = "saw_stop saw_loss is_unfinished"


@pytest.mark.parametrize(
    ("error", "facts", "ending"),
    [
        (Stopped(), ALL, Ending.STOPPED),
        (SystemExit(EXIT_CODE), "", Ending.STOPPED),
        (BaseExceptionGroup("", [Stopped()]), "", Ending.STOPPED),
        (KeyboardInterrupt(), "", Ending.INTERRUPTED),
        (asyncio.CancelledError(), ALL, Ending.INTERRUPTED),
        (OSError(), ALL, Ending.STOPPED),
        (None, ALL, Ending.STOPPED),
        (OSError(), "saw_loss is_unfinished", Ending.FAILED),
        (BaseExceptionGroup("", [Stopped(), OSError()]), "", Ending.FAILED),
        (SystemExit(75), "", Ending.FAILED),  # The program has chosen this code itself, and nothing has stopped it.
        (FencingTokenStale(), "saw_loss", Ending.SAW_LOSS),
        (ExceptionGroup("", [FencingTokenStale(), LockLost()]), "saw_loss", Ending.SAW_LOSS),
        (ExceptionGroup("", [FencingTokenStale(), OSError()]), "saw_loss", Ending.FAILED),
        (FencingTokenStale(), "", Ending.FAILED),
        (None, "saw_loss is_unfinished", Ending.SAW_LOSS),
        (SystemExit(0), "saw_loss", Ending.SAW_LOSS),
        (None, "is_unfinished", Ending.STOPPED),
        (None, "", Ending.DONE),
        (SystemExit(0), "", Ending.DONE),
    ],
)
def test_the_first_row_that_applies_counts(error, facts, ending):
    assert ending_of(error, **{name: name in facts.split() for name in ALL.split()}) is ending


@pytest.mark.parametrize(
    ("error", "job_state", "is_item_left"),
    [(Stopped(), "queued", True), (KeyboardInterrupt(), "failed", False), (OSError(), "failed", False)],
)
async def test_what_an_ending_costs_with_one_attempt(kv, error, job_state, is_item_left):
    async with kv.jobs("jobs") as jobs, kv.queue("items", attempts=1) as items:
        await jobs.submit("x", job_id="a", attempts=1)
        await items.put("x")
        with suppress(type(error)):
            async with await jobs.claim(), await items.claim():
                raise error
        assert (await jobs.show("a")).state == job_state
        with nullcontext() if is_item_left else pytest.raises(NotAcquired):
            await items.claim(timeout=1)
