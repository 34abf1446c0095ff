"""The guides' answers to common questions work as they stand there."""
# ruff: noqa: F811 (the fixtures are imported)

import json
import re
import shutil
from base64 import b64decode

import pytest

from tests.contract.messages import mentions
from tests.contract.processes.job_site import site  # noqa: F401
from tests.contract.processes.page_commands import commands, session, shell  # noqa: F401
from tests.contract.support import ENVIRONMENT, ROOT, wait_until

pytestmark = pytest.mark.integration
needs_curl = pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")


def command(page, word):
    (script,) = (script for script in commands(page) if word in script)
    return script


def test_a_deletion_is_undone_although_older_history_is_compacted(healthy, kv, shell):
    kv.put("config/batch", "32")
    first = kv.put("config/rate", "0.1").revision
    kv.compact(first)
    kv.put("config/rate", "0.5")
    kv.delete_prefix("config/")
    deleted = kv.put("later", "").revision - 1

    find_start, find_deletion = session("client", "raftkv watch")[0].splitlines()
    assert mentions(shell(healthy, f"! {find_start}"), "watch_compacted", str(first))
    said = shell(healthy, find_deletion.replace("--rev 4", f"--rev {first} --limit 2"))
    assert said.split() == [str(deleted), "delete", "config/batch", str(deleted), "delete", "config/rate"]
    restore, shown = session("client", "raftkv export")
    said = shell(healthy, restore.replace("--rev 5", f"--rev {deleted - 1}"))
    assert said.splitlines()[-1] == shown.splitlines()[-1]
    assert [pair.text for pair in kv.get_prefix("config/")] == ["32", "0.5"]


@needs_curl
def test_curl_lists_and_deletes_a_prefix_and_no_neighbour(healthy, kv, shell):
    for key in ("app", "app/a", "app/b/c", "app0", "apple"):
        kv.put(key, "1")
    script = command("http", "deleterange").replace("127.0.0.1:2379", healthy.nodes[0].client_endpoint)
    listed, _ = json.JSONDecoder().raw_decode(shell(healthy, script, no_proxy="*"))
    assert [b64decode(pair["key"]) for pair in listed["kvs"]] == [b"app/a", b"app/b/c"]
    assert [pair.key for pair in kv.get_prefix("app")] == [b"app", b"app0", b"apple"]


@needs_curl
def test_curl_logs_in_at_the_gateway(make_cluster, shell, tmp_path):
    cluster = make_cluster(size=1, environment=ENVIRONMENT).start()
    (tmp_path / "login.json").write_text(json.dumps({"name": "root", "password": ROOT[1]}))
    enable = "printenv PASSWORD | raftkv user add root; raftkv user grant-role root root; raftkv auth enable\n"
    requests = command("http", "deleterange").replace("curl -fsS", 'curl -fsS -H "Authorization: $token"')
    script = f"raftkv put app/a 1; {enable}{command('http', 'authenticate')}{requests}"
    said = shell(cluster, script.replace("127.0.0.1:2379", cluster.endpoints), no_proxy="*", PASSWORD=ROOT[1])
    assert said.endswith('"deleted":"1"}')


def test_the_active_list_has_the_queued_jobs_in_their_order(healthy, site, shell):
    for job_id, priority in (("second", 0), ("third", 0), ("first", 5)):
        site.submit("true", job_id=job_id, priority=priority)
    said = shell(healthy, f"raftkv job list --active --queue {site.queue}")
    assert re.findall(r"(\w+) +queued", said) == ["first", "second", "third"]


@pytest.mark.long
def test_a_failure_is_notified_and_then_retried(healthy, site, shell, tmp_path):
    for name, text in {"download.sh": "test -e repaired", "bin/mail": "cat >> mailbox"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    submit, notify = command("jobs", "--retry-delay").replace("30s", "0.01"), command("jobs", "| mail")
    site.worker()
    notifier = shell(healthy, submit + notify, RAFTKV_QUEUE=site.queue).splitlines()[-1]
    assert site.ended(notifier).state == "succeeded"
    assert (site.jobs.show("fetch").attempt, (tmp_path / "mailbox").read_text()) == (5, "fetch has failed\n")

    (tmp_path / "repaired").touch()
    said = shell(healthy, command("jobs", "job pause") + notify, RAFTKV_QUEUE=site.queue)
    assert site.ended(said.splitlines()[-1]).state == site.jobs.show("fetch").state == "succeeded"
    assert (tmp_path / "mailbox").read_text() == "fetch has failed\n", "a success is not notified"


@pytest.mark.long
def test_four_jobs_of_a_sweep_run_at_a_time(healthy, site, shell, tmp_path):
    def running():
        return sorted(job.id for job in site.jobs.list(state="running"))

    line = 'until [ -e "$RAFTKV_JOB_ID" ]; do sleep 0.05; done\n'
    (tmp_path / "commands.txt").write_text(line * 6)
    site.worker()
    shell(healthy, command("sweeps", "--follows"), RAFTKV_QUEUE=site.queue)
    wait_until(lambda: running() == ["slow.1", "slow.2", "slow.3", "slow.4"], "four jobs", deadline_s=60)
    assert [site.jobs.show(f"slow.{number}").state for number in (5, 6)] == ["submitted"] * 2
    (tmp_path / "slow.2").touch()
    wait_until(lambda: running() == ["slow.1", "slow.3", "slow.4", "slow.6"], "the next of its chain", deadline_s=60)
    shell(healthy, "touch slow.1 slow.3 slow.4 slow.5 slow.6; raftkv job wait --sweep slow", RAFTKV_QUEUE=site.queue)


def test_two_programs_take_turns_in_a_pool_and_the_weights_add_up(healthy, kv, shell):
    script, shown = session("pools", "pool create")
    create, train, evaluate, show, wait = script.splitlines()
    train = train.replace("sleep 20", "sh -c 'touch started; until [ -e go ]; do sleep 0.05; done'")
    until = "until {} >/dev/null 2>&1; do sleep 0.05; done".format
    steps = [create, train, until("test -e started"), evaluate, until("raftkv pool explain evaluate"), show]
    said = shell(healthy, "\n".join([*steps, "touch go", wait]))
    assert re.findall(r"^\w+(?: +[a-z]+)?", said, re.MULTILINE) == re.findall(r"^\w+(?: +[a-z]+)?", shown, re.MULTILINE)

    assert shell(healthy, "".join(commands("pools"))) == "OK\nurgent work\nOK\n"
    pool = kv.pool("gpus")
    with pool.acquire({"gpu": 8}):
        waiting = kv.start(lambda kv: kv.pool("gpus").acquire({"gpu": 1}, priority_class="urgent", staleness=86_400))
        (request,) = wait_until(lambda: pool.queue()[1:], "the second request")
        waiting.cancel()
    assert int(request.weight) == 100 + 48
