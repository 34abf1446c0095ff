"""Clients of the first release, of version 0.3.0 and of this version submit, do and change jobs of the same queue."""

import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftkv
from raftkv.jobs.model.document import FIELDS_LABEL
from raftkv.jobs.older_clients import indexes
from raftkv.jobs.storage import delays
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from tests.support.waiting import wait_until
from tests.upgrade import old_version
from tests.upgrade.installation import unpacked

pytestmark = [pytest.mark.integration, pytest.mark.slow]

JOBS = 20
OLD = """
import json, sys
import raftkv

assert raftkv.__file__.startswith(sys.argv[2]), raftkv.__file__
kv = raftkv.Client(sys.argv[1])
jobs = kv.jobs("train", ttl=2, worker="old")
for line in sys.stdin:
    name, *arguments = json.loads(line)
    try:
        if name == "work":  # until there are no more jobs
            done = []
            while True:
                with jobs.claim(timeout=arguments[0]) as claim:
                    done.append(claim.id)
        answer = getattr(jobs, name)(*arguments[:-1], **arguments[-1])
        job = getattr(answer, "job", answer)  # of a claim
        answer = [each.id for each in answer] if isinstance(answer, list) else [job.id, job.state]
    except raftkv.NotAcquired:
        answer = done if name == "work" else None
    except raftkv.RaftKVError as error:
        answer = type(error).__name__
    print(json.dumps(answer), flush=True)
"""


class OldClient:
    """A process with the library of a release, which calls the methods of its `jobs` one after the other."""

    def __init__(self, sources, endpoint):
        environment = {**os.environ, "PYTHONPATH": str(sources), "PYTHONSAFEPATH": "1"}
        command = [sys.executable, "-c", OLD, endpoint, str(sources)]
        self.process = subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def begin(self, name, *arguments, **options):
        self.process.stdin.write(json.dumps([name, *arguments, options]) + "\n")
        self.process.stdin.flush()

    def end(self):
        return json.loads(self.process.stdout.readline())

    def __call__(self, name, *arguments, **options):
        self.begin(name, *arguments, **options)
        return self.end()


@pytest.fixture(scope="module", params=[old_version.FIRST_RELEASE, old_version.RELEASE_0_3_0])
def release(request):
    return request.param


@pytest.fixture(scope="module")
def sources(release, tmp_path_factory):
    """The library of that release."""
    return unpacked(release, tmp_path_factory.mktemp("release"), "raftkv")


@pytest.fixture(scope="module")
def one_member():
    with Cluster(ClusterOptions(size=1)) as cluster:
        yield cluster.start()


@pytest.fixture
def new(one_member):
    with raftkv.Client(one_member.endpoints) as kv:
        kv.delete_prefix("train/")
        with kv.jobs("train", ttl=2, worker="new", resources={"gpu": 1}) as jobs:
            yield jobs


@pytest.fixture
def old(sources, one_member):
    client = OldClient(sources, one_member.endpoints)
    yield client
    client.process.kill()
    client.process.communicate()


def test_each_job_is_done_once(old, new, release):
    for number in range(0, JOBS, 2):
        assert old("submit", "x", job_id=f"j{number}") == [f"j{number}", "queued"]
        new.submit("x", job_id=f"j{number + 1}", pause=1, keep_failed=60)
    for_new = new.submit_all(
        [
            raftkv.NewJob("x", resources={"gpu": 1}),
            raftkv.NewJob("x", progress_limit=60),
            raftkv.NewJob("x", run_limit=60, retry_timed_out=True),
        ]
    )
    old.begin("work", 2.0)
    done = []

    def work():
        while True:
            try:
                with new.claim(2) as claim:
                    done.append(claim.id)
            except raftkv.NotAcquired:
                return

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    done_by_old = old.end()
    assert isinstance(done_by_old, list), done_by_old
    assert done and done_by_old, "both had work"
    assert sorted([*done, *done_by_old]) == sorted(job.id for job in new.list())
    assert for_new[0].id in done, "the old worker has no GPU"
    if release == old_version.FIRST_RELEASE:
        assert {job.id for job in for_new} <= {*done}, "the old client does not know what these ask for"
    assert {job.state for job in new.list()} == {"succeeded"}


def test_an_old_client_preserves_the_fields_of_later_releases(old, new, one_member):
    new.submit("x", job_id="a")
    with raftkv.Client(one_member.endpoints) as kv:
        document = json.loads(kv.get("train/j/a"))
        document["labels"] = {FIELDS_LABEL: '{"deadline": 7}'}
        kv.put("train/j/a", json.dumps(document))
        assert old("work", 0.1) == ["a"]
        assert json.loads(kv.get("train/j/a"))["labels"] == document["labels"]
    assert (new.show("a").state, new.show("a").labels) == ("succeeded", {})


def wait_in(job_id, old, cluster):
    """The first release takes a job with resources for one that needs very many workers, and waits for them."""
    old.begin("claim", 60)
    with raftkv.Client(cluster.endpoints) as kv:
        wait_until(lambda: kv.get_prefix(f"train/c/{job_id}/"), "the claim of the old worker")


@pytest.mark.parametrize("asks", [{"resources": {"gpu": 1}}, {"progress_limit": 60}])
@pytest.mark.parametrize("release", [old_version.FIRST_RELEASE], indirect=True)
def test_an_old_worker_that_waits_in_a_job_does_not_run_it_too(old, new, one_member, asks):
    new.submit("x", job_id="for-new", **asks)
    new.submit("x", job_id="for-any")
    wait_in("for-new", old, one_member)
    with new.claim(5) as claim:
        assert claim.id == "for-new"
        assert old.end() == ["for-any", "running"]


@pytest.mark.parametrize("release", [old_version.FIRST_RELEASE], indirect=True)
def test_an_old_worker_is_none_of_several_that_need_resources(old, new, one_member):
    new.submit("x", job_id="for-new", workers=2, resources={"gpu": 1})
    wait_in("for-new", old, one_member)
    with pytest.raises(raftkv.NotAcquired):
        new.claim(0)
    with (
        raftkv.Client(one_member.endpoints) as kv,
        kv.jobs("train", worker="other", resources={"gpu": 1}) as other,
        ThreadPoolExecutor() as pool,
    ):
        claims = list(pool.map(lambda jobs: jobs.claim(20), (new, other)))
        assert sorted((claim.id, claim.rank) for claim in claims) == [("for-new", 0), ("for-new", 1)]
        assert sorted(new.show("for-new").owners) == ["new", "other"]
        new.submit("x", job_id="for-any")
        assert old.end() == ["for-any", "running"]


def test_each_changes_the_jobs_of_the_other(old, new, release):
    new.submit("x", job_id="a", priority=1)
    new.submit("x", job_id="merge", needs=["a"])
    assert old("list") == ["a", "merge"]
    assert old("claim", 5) == ["a", "running"]
    assert new.cancel("a").state == "cancelled"
    assert old("heartbeat", "a", 1) == "FencingTokenStale"
    new.retry("a")
    if release == old_version.FIRST_RELEASE:
        assert old("work", 0.1) == ["a"]
        with new.claim(20) as claim:
            assert claim.id == "merge", "it waited for a, of whose success an idle worker of this version tells it"
    else:
        assert old("work", 0.1) == ["a", "merge"]
    assert old("show", "merge") == ["merge", "succeeded"]
    new.submit("x", job_id="b")
    assert old("cancel", "b") == ["b", "cancelled"]


@pytest.mark.long
def test_an_old_client_neither_shortens_nor_holds_up_the_delays_in_the_index(old, new, monkeypatch):
    monkeypatch.setattr(delays, "OWN_LEASES_MAX", 0)
    starts = [new.submit("x", job_id=name, after=8.5).starts for name in ("a", "b")]
    assert old("cancel", "a") == ["a", "cancelled"]
    assert old("claim", 20) == ["b", "running"]
    assert new.show("b").history[1]["when"] >= starts[1]
    assert new.show("a").state == "cancelled"


def test_old_clients_keep_the_index_by_resources_right(old, new, release, one_member):
    new.submit("x", job_id="a", resources={"gpu": 1})
    new.submit("x", job_id="b", resources={"gpu": 1})
    old("submit", "x", job_id="c", **({} if release == old_version.FIRST_RELEASE else {"resources": {"gpu": 1}}))
    new.submit("x", job_id="d")
    assert old("cancel", "a") == ["a", "cancelled"]
    new.retry("a")
    assert [new.claim(5).id for _ in range(4)] == ["a", "b", "c", "d"]
    with raftkv.Client(one_member.endpoints) as kv:
        assert kv.get_prefix("train/q/") == []


def test_lists_by_state_have_what_an_old_client_has_just_changed(old, new, monkeypatch):
    monkeypatch.setattr(indexes, "SMALL_QUEUE_JOBS", 0)
    monkeypatch.setattr(indexes, "CHECKPOINT_REVISIONS", 0)

    def listed():
        return [[job.id for job in new.list(state=state)] for state in ("submitted", "cancelled")]

    new.submit("x", job_id="a", hold=True)
    assert listed() == [["a"], []]
    old("submit", "x", job_id="b", hold=True)
    assert listed() == [["a", "b"], []]
    old("cancel", "a")
    assert listed() == listed() == [["b"], ["a"]]
    old("release", "b")
    assert listed() == [[], ["a"]]


def test_the_job_of_an_old_worker_that_was_killed_goes_on(old, new):
    new.submit("x", job_id="a")
    assert old("claim", 5) == ["a", "running"]
    old.process.kill()
    wait_until(lambda: new.show("a").state == "queued", "the job to be queued again", deadline_s=20)
    assert new.show("a").attempt == 1


def test_a_job_with_cron_is_left_alone(old, new, release):
    new.submit("x", job_id="yearly", cron="0 0 29 2 *")
    assert old("work", 0.0) == []
    assert old("reap") == []
    assert old("show", "yearly") == ["yearly", "submitted"]
    if release != old_version.FIRST_RELEASE:
        assert old("release", "yearly") == "JobState"
    assert old("cancel", "yearly") == ["yearly", "cancelled"]
    if release != old_version.FIRST_RELEASE:
        assert old("retry", "yearly") == "LeaseTtlTooLarge"
    assert new.retry("yearly").follows_cron


def test_old_workers_leave_max_failures_alone_and_start_no_job_before_its_sweep(old, new):
    new.submit("x", job_id="counted", labels={"run": "6"}, max_failures=1, priority=-1)
    new.submit_all(raftkv.NewJob("x", job_id=f"s{number}", labels={"run": "7"}) for number in range(3))
    new.submit("x", job_id="last", needs_labels={"run": "7"})
    assert old("work", 0.5) == ["s0", "s1", "s2"]
    new.reap()
    assert old("work", 0.5) == ["last"]
    assert old("cancel", "counted") == ["counted", "cancelled"]
    assert new.retry("counted").max_failures == 1
    assert new.claim(0).job.resources == {}
