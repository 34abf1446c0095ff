"""The console's routes for recent failures and for the comparison of a sweep, on real members with users."""

import json

import pytest

import raftkv
from raftkv.client.recipes.base.adapter import run
from tests.support.ended_jobs import End, finish
from tests.support.processes.console import Browser, to_id
from tests.support.processes.users import ANN, ROOT
from tests.support.waiting import wait_until


@pytest.fixture
def root(guarded):
    with raftkv.Client(guarded.endpoints, user=ROOT[0], password=ROOT[1], timeout=20) as kv:
        yield kv


@pytest.fixture
def ann(guarded):
    """The browser of a user who has rights only below a/."""
    browser = Browser(guarded.followers()[0])
    browser.get("session")
    assert browser.ask("/api/v1/login", {"user": ANN[0], "password": ANN[1]})[0] == 200
    return browser


def complete(browser, path):
    return wait_until(lambda: (answer := browser.get(path))["complete"] and answer, f"all of {path}")


def sweep_of(kv, queue, outcomes):
    """Submit and finish a sweep "s" with these pairs of a payload and a result. Returns the path of its route."""
    jobs = kv.jobs(queue)
    added = jobs.submit_all([raftkv.NewJob(payload, labels={"sweep": "s"}) for payload, _ in outcomes])
    for job, (_, result) in zip(added, outcomes, strict=True):
        run(finish(jobs._async, End(job, "succeeded", result)))
    return f"queues/{to_id(queue)}/sweeps/{to_id('s')}"


def test_a_user_sees_only_the_failures_and_sweeps_of_her_prefix(root, ann):
    for name in ("a/failing", "b/failing"):
        jobs = root.jobs(name)
        run(finish(jobs._async, End(jobs.submit("x", job_id="one", labels={"sweep": "s"}), text="no GPU")))
    ann.until_listed("queues", "a/failing")
    (queue,) = complete(ann, "queues?failures=true&search=failing")["items"]
    assert (queue["name"], queue["failures"]["counts"]) == ("a/failing", {"failed": 1, "timed_out": 0})
    for route in ("failures", f"sweeps/{to_id('s')}"):
        (row,) = complete(ann, f"queues/{queue['id']}/{route}")["items"]
        assert (row["job"], row["state"], row["error"]) == ("one", "failed", "no GPU")
        assert ann.ask(f"/api/v1/queues/{to_id('b/failing')}/{route}")[0] == 403
        assert ann.ask(f"/api/v1/queues/{to_id('queue:a/items')}/{route}")[0] == 400


def test_numbers_come_first_and_missing_results_last_in_both_directions(root, ann):
    numbers, texts = ["-inf", "-2", "-1e-3", "1e-3", ".01", "9", "10"], ["diverged", "loss 9e-3", "loss 0.01"]
    mixed = sorted(["", "nan", *numbers, *texts], key=lambda text: text[::-1])
    path = sweep_of(root, "a/mixed", [("x", result) for result in mixed])
    complete(ann, path)
    for order, step in (("ascending", 1), ("descending", -1)):
        rows = ann.items(f"{path}?sort=result&order={order}&limit=5")
        assert [row["result"] for row in rows] == [*numbers[::step], "nan", *texts[::step], ""]
    for query in ("sort=colour", "order=up", "state=gone", f"after={to_id('x')}"):
        assert ann.ask(f"/api/v1/{path}?{query}")[0] == 400, query


def test_large_payloads_and_results_make_a_small_answer(root, ann):
    outcomes = [(f"{'word ' * 40_000}--seed {seed}", "r" * 200_000) for seed in range(3)]
    answer = complete(ann, sweep_of(root, "a/large", outcomes))
    assert [row["command"] for row in answer["items"]] == ["--seed 0", "--seed 1", "--seed 2"]
    assert answer["sweep"]["compared_letters"] and len(json.dumps(answer)) < 5_000
