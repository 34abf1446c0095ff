"""The snippets of the client's two pages do what they say: each is run unchanged, but those for watches and forks."""

import re
from contextlib import suppress

import pytest

import raftkv
from tests.contract.snippets import run, snippets

pytestmark = pytest.mark.integration

SNIPPETS = snippets("docs/client.md") + snippets("docs/reference/client.md")


class WorkIsDone(Exception):
    """Ends the loop of a snippet."""


def work_a_little() -> None:
    raise WorkIsDone


@pytest.mark.parametrize("code", [code for code in SNIPPETS if not re.search("kv.watch|kv.follow|multiproc", code)])
async def test_snippet(healthy, code, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", healthy.endpoints)
    with raftkv.Client() as kv:
        for state in ("queued", "running"):
            kv.put("job/1", state)
            with suppress(WorkIsDone):
                await run(code, {"raftkv": raftkv, "kv": kv, "work_a_little": work_a_little})


async def test_text_comes_out_as_it_went_in(healthy):
    with raftkv.Client(healthy.endpoints) as kv:
        kv.put("text", "größe")
        pair = kv.get_kv("text")
        assert pair is not None
        assert kv.get_text("text") == pair.text == "größe"
        assert (kv.get_text("text/missing"), kv.get_text("text/missing", "none")) == (None, "none")
        kv.put("text", b"\xff")
        with pytest.raises(UnicodeDecodeError):
            kv.get_text("text")
    async with raftkv.connect(healthy.endpoints) as other:
        await other.put("text", "größe")
        assert await other.get_text("text") == "größe"


def test_there_are_snippets():
    assert len(SNIPPETS) > 5
