"""What jobs did, in a real browser: the recent failures on the overview, and the comparison of a sweep of 200."""

import re

import pytest
from playwright.sync_api import expect

import raftkv
from raftkv.client.recipes.base.adapter import run
from raftkv.server.console.sweep_jobs import JOBS_MAX
from tests.browser.looks import PHONE, check_looks
from tests.browser.markup import HOSTILE
from tests.support.ended_jobs import End, finish
from tests.support.processes.console import to_id

MONTH_S = 30 * 86_400
COMMAND = "python train.py --config configs/asr.yaml --lr {} --epochs 30 --seed {} --out /data/runs/asr"
RATES = ("1e-4", "3e-4", "0.001", "0.003", "0.01", "0.03", "0.1", "0.3")
SWEEP = f"#/queues/{to_id('jobs:train')}?sweep=asr"
# The best and the worst job are in the middle of different pages.
RESULTS = {150: "-2.5", 151: "1e-3", 40: "10", 41: "9", 3: "nan", 4: HOSTILE[0]}


@pytest.fixture(scope="module")
def kv(shared_cluster):
    with raftkv.Client(shared_cluster.endpoints) as kv:
        jobs = kv.jobs("train")
        early = jobs.submit("python pretrain.py", job_id="pretrain", run_limit=3600)
        commands = (COMMAND.format(RATES[number % 8], number // 8) for number in range(200))
        added = jobs.submit_all(
            raftkv.NewJob(command, job_id=f"asr.{number:03}", labels={"sweep": "asr"}, resources={"gpu": 1})
            for number, command in enumerate(commands)
        )
        ends = [
            End(job, "succeeded", RESULTS.get(number, f"{0.2 + number * 37 % 191 / 400:.4f}"), ran_s=600 + 7 * number)
            for number, job in enumerate(added[:195])
        ]
        ends += [End(job, text="CUDA out of memory", ran_s=12, ago_s=600) for job in added[195:198]]
        run(finish(jobs._async, *ends, End(early, "timed_out", ran_s=3600, ago_s=60)))
        for name, count, ago_s in (("archive", 3, MONTH_S), ("broken", 101, 7200)):
            jobs = kv.jobs(name)
            added = jobs.submit_all([raftkv.NewJob(HOSTILE[2])] * count)
            run(finish(jobs._async, *(End(job, text=HOSTILE[0], ago_s=ago_s) for job in added)))
        large = (raftkv.NewJob(f"{HOSTILE[2]} {number}<b>", labels={"sweep": "grid"}) for number in range(JOBS_MAX + 1))
        kv.jobs("large").submit_all(large)
        yield kv


def column(page, title):
    return page.locator(f"td[data-title='{title}']")


def failures_of(page, queue):
    return column(page.locator("tr", has=page.get_by_role("link", name=queue, exact=True)), "Recent failures")


@pytest.mark.long
def test_the_overview_shows_recent_failures_and_leads_to_them(shared_cluster, kv, open_page):
    page = open_page(shared_cluster.nodes[0], "#/queues")
    expect(failures_of(page, "train")).to_have_text(re.compile(r"3 failed\s*1 timed out\s*latest \d+ min ago"))
    expect(failures_of(page, "archive")).to_have_text("none")
    expect(failures_of(page, "broken")).to_contain_text(re.compile(r"100\+ failed.*among the 100 failures"))
    expect(page.get_by_text("in the last 24 hours")).to_be_visible()
    check_looks(page, "overview")
    failures_of(page, "train").get_by_role("link").click()
    expect(column(page, "Job")).to_have_text(["pretrain", "asr.197", "asr.196", "asr.195"])
    expect(column(page, "Error").first).to_have_text("ran for longer than 3600 s")
    expect(page.get_by_role("link", name="4 recent failures")).to_be_visible()
    check_looks(page, "failures")
    page.get_by_role("link", name="asr.197").click()
    expect(page.get_by_role("region", name="Details")).to_contain_text("CUDA out of memory")
    page.get_by_role("link", name="Jobs", exact=True).click()
    failures_of(page, "broken").get_by_role("link").click()
    expect(column(page, "Error").first).to_have_text(HOSTILE[0])
    check_looks(page, "many-failures")


def test_what_was_not_searched_is_not_shown_as_free_of_failures(shared_cluster, kv, open_page):
    def with_gaps(route):
        answer = route.fetch().json()
        for queue in answer["items"]:
            if queue["name"] == "train":
                queue["failures"] = None
            elif queue["name"] == "archive" and queue["failures"]:
                queue["failures"] |= {"newest_jobs": 50_000}
        route.fulfill(json=answer)

    page, overview = open_page(shared_cluster.nodes[0]), re.compile("failures=true")
    page.route(overview, with_gaps)
    try:
        page.get_by_role("link", name="Jobs", exact=True).click()
        expect(failures_of(page, "train")).to_have_text("not searched yet")
        expect(failures_of(page, "archive")).to_have_text(re.compile(r"none found.*50,000 newest jobs"))
        check_looks(page, "overview-with-gaps")
    finally:
        page.unroute_all(behavior="ignoreErrors")


@pytest.mark.long
def test_a_sweep_of_200_is_compared(shared_cluster, kv, open_page):
    page = open_page(shared_cluster.nodes[1], f"#/queues/{to_id('jobs:train')}")
    expect(page.get_by_role("link", name="4 recent failures")).to_be_visible()
    expect(page.get_by_role("navigation", name="Sweeps")).to_be_visible()
    check_looks(page, "queue")
    page.get_by_role("navigation", name="Sweeps").get_by_role("link", name="asr").click()
    counts = ["all 200", "submitted 0", "queued 2", "running 0", "succeeded 195", "failed 3", "cancelled 0"]
    expect(page.get_by_role("navigation", name="States").get_by_role("link")).to_have_text([*counts, "timed out 0"])
    expect(page.get_by_label("Common part of the commands")).to_have_text(COMMAND.format("…", "…"))
    expect(column(page, "Command").first).to_have_text("--lr 1e-4 --seed 0")
    expect(column(page, "Duration").nth(1)).to_have_text("10 min 7 s")
    expect(column(page, "Result").nth(4)).to_have_text(HOSTILE[0])
    check_looks(page, "sweep")

    by_result = page.get_by_role("link", name="Result", exact=True)
    by_result.focus()
    page.keyboard.press("Enter")
    expect(column(page, "Result").first).to_have_text("-2.5")
    expect(column(page, "Result").nth(1)).to_have_text("1e-3")
    expect(by_result).to_be_focused()
    page.keyboard.press("Enter")
    expect(column(page, "Result").first).to_have_text("10")
    page.reload()
    expect(page.get_by_role("columnheader", name="Result")).to_have_attribute("aria-sort", "descending")
    expect(column(page, "Result").nth(1)).to_have_text("9")
    check_looks(page, "sweep-sorted")
    page.get_by_role("link", name="asr.040").click()
    expect(page.get_by_role("region", name="Details")).to_contain_text(COMMAND.format("1e-4", 5))
    check_looks(page, "sweep-with-job")
    page.keyboard.press("Escape")
    page.get_by_role("button", name="Next").click()
    expect(column(page, "Result").last).to_have_text("the queue has no worker")
    last = column(page, "Result").all_inner_texts()[-8:-2]
    assert last == ["-2.5", "nan", HOSTILE[0], *["CUDA out of memory"] * 3]


@pytest.mark.long
def test_a_phone_sorts_and_filters_a_sweep_that_changes(shared_cluster, kv, open_page):
    page = open_page(shared_cluster.nodes[0], SWEEP, width=PHONE)
    page.get_by_role("link", name="Duration").click()
    expect(column(page, "Duration").first).to_have_text("12 s")
    page.get_by_role("link", name="Command").click()
    expect(column(page, "Command").nth(2)).to_have_text("--lr 1e-4 --seed 2")
    page.get_by_role("link", name="queued 2").click()
    expect(column(page, "Job")).to_have_text(["asr.198", "asr.199"])
    kv.jobs("train").cancel("asr.198")
    expect(page.get_by_role("link", name="cancelled 1")).to_be_visible()
    expect(column(page, "Job")).to_have_text(["asr.199"])
    kv.jobs("train").retry("asr.198")


@pytest.mark.long
def test_a_very_large_sweep_says_what_is_covered(shared_cluster, kv, open_page):
    page = open_page(shared_cluster.nodes[2], f"#/queues/{to_id('jobs:large')}?sweep=grid")
    expect(page.get_by_text(f"cover only the first {JOBS_MAX:,} by id")).to_be_visible()
    expect(page.get_by_label("Common part of the commands")).to_have_text(f"{HOSTILE[2]} …")
    check_looks(page, "large-sweep")
    page.get_by_role("link", name="List all its jobs").click()
    expect(column(page, "Payload").first).to_contain_text(f"{JOBS_MAX}<b>")
