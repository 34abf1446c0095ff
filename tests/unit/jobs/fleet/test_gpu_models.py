"""A `gpu_model` is a text, also beside jobs and machines of version 0.4.0 that have it as a number."""

import asyncio
import json

import pytest

from raftkv.jobs.model import options
from raftkv.jobs.placement.records import MachineRecord, pack, unpack_offer
from raftkv.jobs.storage.keys import FleetKeys

from .simulated import in_virtual_time, live

WANTED = {"gpu": 1, "gpu_model": 4090}


@in_virtual_time
async def test_a_number_becomes_a_text(site):
    site.add("m", WANTED)
    assert (await site.jobs.submit("1", job_id="a", resources=WANTED)).resources["gpu_model"] == "4090"
    await site.until(lambda: site.running)
    assert (await site.jobs.workers())[0].resources["gpu_model"] == "4090"


def test_stored_numbers_are_matched_and_not_counted(monkeypatch):
    monkeypatch.setattr(options, "checked_resources", dict)

    async def scenario(site):
        site.add("m", {"gpu": 3, "gpu_model": "4090"})
        for name, model in (("a", 4090), ("b", 4090), ("c", 3090)):
            await site.jobs.submit("100", job_id=name, resources={"gpu": 1, "gpu_model": model})
        await asyncio.sleep(2)
        assert site.places() == {"a": "m", "b": "m"}

    live(monkeypatch, scenario)


@pytest.mark.parametrize(
    ("of_job", "of_machine", "amounts"), [(4090, 4090, [WANTED]), ("4090", 4090, [{"gpu": 1}]), (4090, "4090", [])]
)
def test_an_older_machine_gets_only_offers_that_it_accepts(monkeypatch, of_job, of_machine, amounts):
    monkeypatch.setattr(options, "checked_resources", dict)

    async def scenario(site):
        keys, lease = FleetKeys(b"q/"), (await site.kv.lease_grant(60)).id
        record = json.loads(pack(MachineRecord("old:1", {"gpu": 1, "gpu_model": of_machine}, {"gpu": 1}, ["q"], "")))
        del record["jobs"], record["problem"]
        await site.kv.put(keys.machine(lease), json.dumps(record), lease=lease)
        site.add("placer", {})
        await site.jobs.submit("1", resources={"gpu": 1, "gpu_model": of_job})
        await asyncio.sleep(2)
        assert [unpack_offer(entry).amounts for entry in await site.kv.get_prefix(keys.offers)] == amounts

    live(monkeypatch, scenario)
