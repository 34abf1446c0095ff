"""The snippets of the pages on recipes do what they say: each is run on three members, as it stands there."""

import pytest

import raftkv
from tests.contract.processes.recipe_snippets import SNIPPETS
from tests.contract.snippets import run, snippets
from tests.contract.support import idle_leases

pytestmark = pytest.mark.integration


async def test_the_snippet_of_sweeps(healthy, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", healthy.endpoints)
    (code,) = (code for code in snippets("docs/sweeps.md") if "submit_all" in code)
    await run(code, {})


@pytest.mark.parametrize("name", SNIPPETS)
async def test_snippet(healthy, monkeypatch, name):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", healthy.endpoints)
    with raftkv.Client(healthy.endpoints, timeout=10) as kv:
        await run(SNIPPETS[name], {"raftkv": raftkv, "kv": kv})
        rounds = {pair.lease for pair in kv.get_prefix("rdzv/")}  # they end by themselves, when nobody is left
        assert set(kv.leases()) <= rounds | idle_leases(kv), "everything was given back"
