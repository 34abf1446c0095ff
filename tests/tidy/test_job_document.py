"""The reference describes each field of a job's document as it is stored, or names it as internal."""

import json
import re

import pytest

from raftkv.jobs.model.document import RESERVED_LABELS

JSON_TYPES = {str: "string", int: "number", float: "number", bool: "boolean", list: "array", dict: "object"}
OPTIONS = {"labels": {"run": 7}, "run_limit": 60, "keep": 60, "progress_limit": 60, "tenant": "speech"}


@pytest.mark.parametrize("options", [{}, OPTIONS])
async def test_the_reference_has_the_stored_fields(project, memory_cluster, options):
    section = (project / "docs/reference/jobs.md").read_text().split("\n## A job's document\n")[1].split("\n## ")[0]
    types = dict(re.findall(r"^\| `(\w+)` \| (\w+) \|", section, re.MULTILINE))
    internal = set(re.findall(r"`(.+?)`", section.split("The rest is internal")[1].split("\n\n")[0]))
    in_history = set(re.findall(r"`(\w+)`", section.split("| `history` |")[1].splitlines()[0]))
    assert internal >= RESERVED_LABELS
    kv = memory_cluster.connect()
    jobs = kv.jobs("NAME")

    async def check():
        job, document = await jobs.show("ID"), json.loads(await kv.get("NAME/j/ID"))
        assert document.keys() - types.keys() == internal - RESERVED_LABELS
        assert {name: JSON_TYPES[type(document[name])] for name in types} == types
        assert all(entry.keys() >= in_history for entry in document["history"])
        document["labels"] = {name: text for name, text in document["labels"].items() if name not in internal}
        assert {name: document[name] for name in types} == {name: getattr(job, name) for name in types}

    async with jobs:
        await jobs.submit({"model": 7}, job_id="ID", **options)
        await check()
        claim = await jobs.claim()
        await check()
        await claim.complete({"loss": 0.5})
        await check()
