"""The jobs of `raftkv job work` in the console: their output, and why they wait."""

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from playwright.sync_api import expect

import raftkv
from raftkv.jobs.fleet.logs import store_log
from raftkv.jobs.storage.keys import FleetKeys
from tests.browser.looks import check_looks
from tests.contract.processes.job_site import Site
from tests.support.processes.console import to_id
from tests.support.waiting import wait_until

LINES = "epoch 3\n<img src=x onerror='alert(1)'>"


def test_the_path_and_the_last_lines_are_shown_as_text(shared_cluster, open_page):
    async def fail():
        async with raftkv.connect(shared_cluster.endpoints) as kv, kv.jobs("train") as jobs:
            await jobs.submit("train", job_id="first")
            claim = await jobs.claim()
            await store_log(claim, "m1", "/logs/<b>.log", last_lines=LINES, problem="No space left on device")
            await claim.fail("killed by SIGSEGV")

    with ThreadPoolExecutor() as threads:  # Playwright has an event loop in this thread
        threads.submit(asyncio.run, fail()).result()
    page = open_page(shared_cluster.nodes[0], "#/queues")
    page.get_by_role("link", name="first").click()
    for text in ("killed by SIGSEGV", "Attempt 1: m1:/logs/<b>.log", "output is missing: No space left", LINES):
        expect(page.get_by_role("region", name="Details")).to_contain_text(text)


def test_the_output_comes_from_the_worker_as_text(shared_cluster, open_page, tmp_path):
    kv = raftkv.Client(shared_cluster.endpoints)
    site = Site(shared_cluster, kv, tmp_path)
    try:
        site.worker()
        line = r"printf '<b>1%%\r\033[31m<i>one\n'; until [ -e go ]; do sleep 0.1; done; echo '<b>two'"
        site.submit(line, job_id="first")
        page = open_page(shared_cluster.nodes[0], f"#/queues/{to_id(f'jobs:{site.queue}')}")
        page.get_by_role("link", name="first").click()
        page.get_by_role("button", name="Show output").click(timeout=60_000)
        output = page.get_by_role("region", name="Details").locator("pre").last
        expect(output).to_have_text("<i>one", timeout=20_000)
        (tmp_path / "go").touch()
        expect(output).to_have_text("<i>one\n<b>two", timeout=20_000)
        used = page.get_by_role("table", name="Used by attempt 1")
        expect(used).to_contain_text(re.compile(r"cpu\s*1\s*[\d.]+ cores"), timeout=20_000)
        check_looks(page, "job", is_whole=True)
    finally:
        site.close()
        kv.close()


def test_a_pool_leads_to_its_waiting_jobs_and_those_to_their_sweep(shared_cluster, open_page, tmp_path):
    with raftkv.Client(shared_cluster.endpoints) as kv, closing(Site(shared_cluster, kv, tmp_path)) as site:
        kv.pool("gpus").create({"gpu": 2}, quotas={"speech": {"gpu": 1}})
        site.worker("--pool", "gpus")
        for sweep in ("<b>lr&?", "other"):
            site.submit("true", resources={"gpu": 2}, tenant="speech", labels={"sweep": sweep})
        wait_until(lambda: kv.count(FleetKeys(f"{site.queue}/".encode()).refusals), "the refusal", deadline_s=60)
        page = open_page(shared_cluster.nodes[0], f"#/pools/{to_id('gpus')}")
        expect(page.get_by_role("table", name="Quotas")).to_contain_text("0 of 1")
        page.get_by_role("link", name="2 queued").click()
        page.get_by_role("link", name="sweep <b>lr&?").click()
        rows = page.locator("tbody tr")
        expect(rows).to_have_count(1)
        expect(rows).to_contain_text("no grant: tenant 'speech' may have 1")
        expect(rows.get_by_text("gpu=2", exact=True)).to_be_visible()
        page.get_by_title("Show the jobs of all sweeps").click()
        expect(rows).to_have_count(2)
