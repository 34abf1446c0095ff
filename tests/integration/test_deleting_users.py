"""`raftkv user delete` leaves no recurring job of the user running, unless it is told to."""

import re
import shlex
import subprocess
import sys

import pytest

import raftkv
from raftkv_jepsen.testbed import LOGINS

pytestmark = pytest.mark.integration


def test_a_user_with_recurring_jobs_is_deleted_only_after_them_or_with_keep_jobs(make_cluster):
    endpoints = make_cluster(size=1, environment=LOGINS).start().endpoints

    def run(*words):
        command = [sys.executable, "-m", "raftkv", "--endpoints", endpoints, "--user", "root:secret", *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)

    with raftkv.Client(endpoints) as kv:
        kv.role_add("root")
        for user in ("root", "ann", "bob"):
            kv.user_add(user, "secret")
            kv.user_grant_role(user, "root")
        kv.auth_enable()
    with raftkv.Client(endpoints, user="ann", password="secret") as kv:
        kv.jobs("jobs").submit("x", job_id="hourly", every=3600)
        kv.jobs("jobs").submit("x", job_id="once", delay=3600)
        kv.jobs("team a/etl").submit("x", job_id="-nightly", cron="0 3 * * *", tenant="speech")
    with raftkv.Client(endpoints, user="bob", password="secret") as kv:
        kv.jobs("jobs").submit("x", job_id="of-bob", every=3600)

    refusal = run("user", "delete", "ann")
    assert refusal.returncode == 1 and run("user", "get", "ann").returncode == 0
    commands = [shlex.split(command)[1:] for command in re.findall("`(.*?)`", refusal.stderr)]
    assert [(words[3], words[-1]) for words in commands] == [("jobs", "hourly"), ("team a/etl", "-nightly")]
    assert [run(*words).returncode for words in commands] == [0, 0]
    assert run("user", "delete", "ann").stdout == "OK\n"

    assert run("user", "delete", "bob", "--keep-jobs").stdout == "OK\n"
    assert "user_not_found" in run("user", "delete", "bob").stderr
    with raftkv.Client(endpoints, user="root", password="secret") as kv:
        assert kv.user_list() == ["root"] and kv.jobs("jobs").show("of-bob").state == "submitted"
