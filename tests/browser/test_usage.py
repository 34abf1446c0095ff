"""Who used how much, on the console's page and on the command line, from one real cluster."""

import json
import re
from dataclasses import replace

import pytest
from playwright.sync_api import expect

import raftkv
from raftkv.client.recipes.base.adapter import run
from raftkv.jobs.storage.measured import Measurement
from raftkv_jepsen.machines.process import run_raftkv
from tests.browser.looks import check_looks
from tests.browser.markup import HOSTILE

HOURS = {"vision": 120, "speech": 60, "search": 30, HOSTILE[0]: 20, "": 10, "ads": 5}
BUSY = {"vision": 1.0, "speech": 0.1, HOSTILE[0]: 0.5}
"""Half of these tenants' time is measured."""


@pytest.mark.long
def test_the_ranking_and_the_chart(shared_cluster, open_page):
    with raftkv.Client(shared_cluster.endpoints) as kv:
        for number, (tenant, hours) in enumerate(HOURS.items()):
            jobs = kv.jobs(f"queue{number % 2}")
            job = jobs.submit("x", resources={"gpu": 2, "cpu": 1 + 20 * number})
            begun = replace(job, tenant=tenant).begun(["w"], "w")
            ended = begun.succeeded("w", "")
            begun.history[-1]["when"] = ended.history[-1]["when"] - hours * 3600
            table = jobs._async._table
            run(table.write(run(table.write(job, begun)), ended))
            if tenant in BUSY:
                used = {"seconds": 1, "gpu_busy": BUSY[tenant]}
                begun.history[-1]["amounts"] = job.resources
                half = begun.history[-1]["when"] + hours * 1800
                kv.txn().then(*Measurement(begun, job.id, used, half).record(table.prefix, ended)).commit()
    printed = run_raftkv("usage", "--since", "7d", "-o", "json", "--endpoints", shared_cluster.endpoints)
    ranking = [(row["tenant"], round(row["seconds"]["gpu"] / 7200)) for row in json.loads(printed.stdout)["tenants"]]
    assert ranking == list(HOURS.items())

    page = open_page(shared_cluster.nodes[0], "#/usage")
    rows = page.get_by_role("table", name="Ranking").locator("tbody tr")
    expect(rows.first).to_contain_text(re.compile(r"1\. vision\s*49%\s*240\s*120"))
    expect(rows.nth(3)).to_contain_text(HOSTILE[0])
    expect(page.get_by_role("img", name=re.compile("^gpu hours by day"))).to_be_visible()
    unused = page.get_by_role("table", name="Unused").locator("tbody tr")
    expect(unused.first).to_contain_text(re.compile(r"1\. speech\s*54\s*90%\s*120\s*50%"))
    expect(unused.nth(1)).to_contain_text(f"2. {HOSTILE[0]}")
    expect(unused.nth(2)).to_contain_text(re.compile(r"3\. vision\s*0\s*0%\s*240\s*50%"))
    expect(unused.nth(3)).to_have_text(re.compile(r"^search\s*unknown\s*unknown\s*60\s*none$"))
    check_looks(page, "usage", is_whole=True)
    page.get_by_role("link", name="cpu", exact=True).click()
    expect(unused.first).to_contain_text("unknown")
    expect(rows.first).to_contain_text("1. speech")
    page.get_by_role("link", name="by owner").click()
    expect(page.get_by_role("columnheader", name="Owner")).to_have_count(2)
    expect(rows.first).to_contain_text("1. speech")
