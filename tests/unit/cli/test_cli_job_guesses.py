"""Users of sbatch, RQ, Celery, kubectl and redis-cli are told the counterpart of what they type."""

import re

import pytest

from raftkv_cli.parsing import other_tools
from raftkv_cli.parsing.parse import GLOBAL_OPTIONS, all_options, verb_options
from raftkv_cli.verbs import load_verb

WAYS = [["x"], ["--", "python", "a.py"], ["--lines"], ["--sweep", "s"], ["x", "--every", "1h"], ["x", "-o", "json"]]


@pytest.mark.parametrize("way", WAYS, ids=" ".join)
def test_a_timeout_after_submit_is_refused_and_names_the_run_limit(cli, recording_cluster, way):
    code, stdout, stderr = cli("job", "submit", "--timeout", "2h", *way, stdin=b"a\nb\n")
    assert (code, stdout, stderr.count("--run-limit")) == (2, b"", 1)
    assert not recording_cluster.kv.jobs("jobs").list()


@pytest.mark.parametrize(
    "line",
    ["--timeout 30 job submit x", "job submit -- a.py --timeout 30"],
)
def test_a_timeout_that_is_not_meant_for_the_job_gets_no_warning(cli, recording_cluster, line):
    code, _, stderr = cli(*line.split())
    assert (code, stderr) == (0, "")


@pytest.mark.parametrize("way", WAYS, ids=" ".join)
@pytest.mark.parametrize(("amount", "taken"), [(0.5, "a whole device"), (1.5, "2 whole devices")])
def test_a_part_of_a_gpu_gets_one_warning_and_is_submitted_unchanged(cli, recording_cluster, way, amount, taken):
    code, _, stderr = cli("job", "submit", "--resources", f"gpu={amount}", *way, stdin=b"a\nb\n")
    assert (code, stderr.count(taken)) == (0, 1) and "workers.md#share-a-gpu" in stderr
    assert {job.resources["gpu"] for job in recording_cluster.kv.jobs("jobs").list()} == {amount}


@pytest.mark.parametrize("resources", ["gpu=1", "gpu=2.0", "gpu=0", "gpu=a100", "cpu=0.5", "gpu3=0.5"])
def test_other_resources_get_no_warning(cli, recording_cluster, resources):
    code, _, stderr = cli("job", "submit", "x", "--resources", resources)
    assert (code, stderr) == (0, "")


def test_a_submit_without_lines_warns_of_no_gpu(cli, recording_cluster):
    assert cli("job", "submit", "--lines", "--resources", "gpu=0.5") == (0, b"", "")


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("job submit x --retries 3", "--attempts"),
        ("job submit x --name a", "--id"),
        ("job submit x --job-name=a", "--id"),
        ("job submit x --timeout 7d", "--run-limit"),
        ("job submit x --timeout 2:00:00", "--run-limit"),
        ("job submit x --time 2:00:00", "--run-limit"),
        ("job submit x --output a.log", "job logs"),
        ("job submit -N2 x", "--workers"),
        ("job submit x --gres=gpu:1", "--resources gpu"),
        ("job submit x --dependency afterok:7", "--needs"),
        ("job submit x --array 1-9", "--sweep"),
        ("job submit x --countdown 9", "--delay"),
        ("job submit x --after 9", "--delay"),
        ("job submit x --pause 9", "--retry-delay"),
        ("job release a", "job unblock"),
        ("job submit x --timeout 2h --retries 3", "--attempts"),
        ("job submit x --timeout 30 --run-limit 2h", "before `job`"),
        ("job list -u ann", "--owner"),
        ("job work --burst", "--idle-timeout"),
        ("job work --gpus 2", "--resources gpu"),
        ("job status a", "job show"),
        ("job kill a", "job cancel"),
        ("job delete a", "job remove"),
        ("job sumbit a", "submit?"),
        ("worker", "job work"),
        ("sbatch a.sh", "job submit"),
        ("-h localhost -p 6379 get a", "--endpoints"),
        ("-p 6379 get a", "--endpoints"),
        ("put a b -h localhost -p 6379", "--endpoints"),
        ("get a -p", "--prefix"),
        ("-h stauts", "status?"),
    ],
)
def test_a_guess_is_refused_and_told_its_counterpart(bad_usage, line, advice):
    assert advice in bad_usage(*line.split())


def advice_and_commands():
    """Each advice, with the command to which its options belong until it names another."""
    job = load_verb("job")
    for action, table in other_tools.JOB_OPTION_ADVICE.items():
        yield from ((text, job.action(action or "submit")) for text in table.values())
    for table in (other_tools.UNKNOWN_VERB_ADVICE, *other_tools.UNKNOWN_ACTION_ADVICE.values()):
        yield from ((text, None) for text in table.values())


def test_the_advice_names_only_commands_and_options_that_exist():
    for text, command in advice_and_commands():
        for name, action, option in re.findall(r"raftkv ([a-z-]+)(?: ([a-z][a-z-]*))?|(--[a-z-]+)", text):
            if name:
                verb = load_verb(name)
                command = verb.action(action) if name == "job" or action in verb.actions else verb
            elif not command.parses_itself:
                assert option in {each.name for each in (*GLOBAL_OPTIONS, *all_options(command))}, text


def test_no_advice_is_for_something_that_exists():
    job = load_verb("job")
    assert not other_tools.UNKNOWN_ACTION_ADVICE["job"].keys() & {*job.actions, *job.aliases}
    for action, table in other_tools.JOB_OPTION_ADVICE.items():
        options = verb_options(job.action(action or "submit"))
        assert not table.keys() & {name for each in options for name in (each.name, each.short)}
