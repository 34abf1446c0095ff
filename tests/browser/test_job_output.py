"""The output of a job's command on the job's page."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

import raftkv
from raftkv.client.recipes.jobs.fleet.logs import store_log
from tests.contract.processes.job_site import Site
from tests.integration.harness.console import to_id

pytestmark = pytest.mark.browser

LINES = "epoch 3\n<img src=x onerror='alert(1)'>"


def test_the_path_and_the_last_lines_are_shown_as_text(cluster, open_page):
    async def fail():
        async with raftkv.connect(cluster.endpoints) as kv, kv.jobs("train") as jobs:
            await jobs.submit("train", job_id="first")
            claim = await jobs.claim()
            await store_log(claim, "m1", "/logs/<b>.log", last_lines=LINES, problem="No space left on device")
            await claim.fail("killed by SIGSEGV")

    with ThreadPoolExecutor() as threads:  # Playwright has an event loop in this thread
        threads.submit(asyncio.run, fail()).result()
    page = open_page(cluster.nodes[0], "#/queues")
    page.get_by_role("link", name="first").click()
    for text in ("killed by SIGSEGV", "Attempt 1: m1:/logs/<b>.log", "output is missing: No space left", LINES):
        expect(page.get_by_role("region", name="Details")).to_contain_text(text)


def test_the_output_comes_from_the_worker_as_text(cluster, open_page, tmp_path):
    kv = raftkv.Client(cluster.endpoints)
    site = Site(cluster, kv, tmp_path)
    try:
        site.worker()
        line = r"printf '<b>1%%\r\033[31m<i>one\n'; until [ -e go ]; do sleep 0.1; done; echo '<b>two'"
        site.submit(line, job_id="first")
        page = open_page(cluster.nodes[0], f"#/queues/{to_id(f'jobs:{site.queue}')}")
        page.get_by_role("link", name="first").click()
        page.get_by_role("button", name="Show output").click(timeout=60_000)
        output = page.get_by_role("region", name="Details").locator("pre").last
        expect(output).to_have_text("<i>one", timeout=20_000)
        (tmp_path / "go").touch()
        expect(output).to_have_text("<i>one\n<b>two", timeout=20_000)
    finally:
        site.close()
        kv.close()
