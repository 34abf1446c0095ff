"""What `job submit` takes from the submitter, and what it warns of."""
# ruff: noqa: F811 (the fixtures are imported)

import os
import subprocess

import pytest

from raftkv.errors import NotAcquired
from tests.contract.cli.workers import with_workers  # noqa: F401
from tests.contract.messages import mentions


def test_here_copies_the_directory_the_path_and_the_environment_and_nothing_else(
    cli, recording_cluster, tmp_path, monkeypatch
):
    (tmp_path / "disk").mkdir()
    (tmp_path / "home").symlink_to("disk")
    monkeypatch.chdir(tmp_path / "home")
    monkeypatch.setattr(
        os, "environ", {"PWD": str(tmp_path / "home"), "PATH": "/v/bin", "VIRTUAL_ENV": "/v", "KEY": "s"}
    )
    assert cli("job", "submit", "--here", "--id", "a", "--env", "SEED=7", "--", "python", "a b.py") == (0, b"a\n", "")
    job = recording_cluster.kv.jobs("jobs").show("a")
    assert (job.directory, job.env) == (str(tmp_path / "home"), {"PATH": "/v/bin", "VIRTUAL_ENV": "/v", "SEED": "7"})
    os.environ["PWD"] = "/"  # as after a program has changed its directory
    cli("job", "submit", "x", "--here", "--id", "b", "--env", "PATH=/bin")
    job = recording_cluster.kv.jobs("jobs").show("b")
    assert (job.directory, job.env["PATH"]) == (str(tmp_path / "disk"), "/bin")
    assert "exclude each other" in cli("job", "submit", "x", "--here", "--directory", "/").stderr


def test_a_cpu_is_not_suggested_for_a_gpu(cli, with_workers):
    with_workers({"cpu": 2})
    said = cli("job", "submit", "x", "--resources", "gpu=1").stderr
    assert mentions(said, "cpu=2") and "cpu=1" not in said


def test_a_job_for_job_work_is_told_that_the_queue_has_only_other_workers(cli, with_workers):
    with_workers({})
    assert "`raftkv job work`" in cli("job", "submit", "x", "--here", "--id", "a").stderr
    assert mentions(cli("job", "show", "a").stdout.partition(b"why: ")[2], "raftkv job work")


@pytest.fixture
def as_user(cli, monkeypatch):
    def run(account, *words, stdin=b""):
        monkeypatch.setenv("LOGNAME", account)
        return cli("job", *words, stdin=stdin)

    return run


def test_a_sweep_says_that_it_has_other_lines(as_user, recording_cluster):
    assert as_user("ann", "submit", "--sweep", "lr", stdin=b"a\ntpyo\n").stderr == ""
    assert as_user("ann", "submit", "--sweep", "lr.2", stdin=b"c\n").stderr == ""
    assert as_user("ann", "submit", "--sweep", "lr", stdin=b"a\ntpyo\nb\n").stderr == ""
    assert mentions(as_user("ann", "submit", "--sweep", "lr", stdin=b"a\ntypo\nb\n").stderr, "'lr'", "1", "line")


def test_a_name_that_two_people_have_used_changes_only_the_jobs_of_one(as_user, recording_cluster):
    def states():
        return {job.payload: job.state for job in recording_cluster.kv.jobs("jobs").list()}

    as_user("ann", "submit", "--sweep", "lr", stdin=b"speech\n")
    assert mentions(as_user("bob", "submit", "--sweep", "lr", stdin=b"vision\n").stderr, "'lr'", "ann")
    code, _, said = as_user("eve", "cancel", "--sweep", "lr")
    assert code == 1 and mentions(said, "ann", "bob")
    code, _, said = as_user("bob", "cancel", "--sweep", "lr")
    assert code == 0 and mentions(said, "ann")
    assert as_user("ann", "remove", "--sweep", "lr").code == 3
    assert states() == {"speech": "queued", "vision": "cancelled"}
    assert as_user("eve", "cancel", "--label", "sweep=lr").code == 0
    assert states() == {"speech": "cancelled", "vision": "cancelled"}


def test_the_sweep_of_a_colleague_is_changed_only_by_its_label(as_user, recording_cluster):
    as_user("ann", "submit", "--sweep", "lr", stdin=b"speech\n")
    assert mentions(as_user("bob", "submit", "--sweep", "lr", stdin=b"speech\n").stderr, "'lr'", "ann")
    code, _, said = as_user("bob", "submit", "--sweep", "lr", "--here", stdin=b"speech\n")
    assert code == 1 and mentions(said, "invalid_request", "ann")
    for action, before, after in [
        ("cancel", "queued", ["cancelled"]),
        ("retry", "cancelled", ["queued"]),
        ("unblock", "queued", ["queued"]),
        ("cancel", "queued", ["cancelled"]),
        ("remove", "cancelled", []),
    ]:
        code, _, said = as_user("bob", action, "--sweep", "lr")
        assert (code, [job.state for job in recording_cluster.kv.jobs("jobs").list()]) == (1, [before])
        assert mentions(said, "'lr'", "ann", "--label sweep=lr")
        as_user("bob", action, "--label", "sweep=lr")
        assert [job.state for job in recording_cluster.kv.jobs("jobs").list()] == after


def test_a_repeated_remove_leaves_the_jobs_of_a_colleague(as_user, recording_cluster):
    jobs = recording_cluster.kv.jobs("jobs")
    for name in ("ann", "bob"):
        as_user(name, "submit", "--sweep", "lr", "--tenant", f"team-{name}", stdin=name.encode())
    jobs.change_all("cancel", labels={"sweep": "lr"})
    assert [as_user("ann", "remove", "--sweep", "lr").code for _ in range(2)] == [0, 1]
    assert [job.payload for job in jobs.list()] == ["bob"]
    assert as_user("ann", "remove", "--sweep", "lr", "--owner", "team-bob").code == 0
    assert jobs.list() == []


def test_a_sweep_from_python_is_changed_by_its_name(as_user, recording_cluster):
    recording_cluster.kv.jobs("jobs").submit("x", job_id="a", labels={"sweep": "lr"})
    for action in ("cancel", "remove"):
        assert as_user("ann", action, "--sweep", "lr") == (0, b"a\n", "")


def test_the_id_of_a_colleague_and_the_options_of_sbatch_are_named(as_user, recording_cluster):
    assert [as_user("ann", "submit", "x", "--id", "a").stderr for _ in range(2)] == ["", ""]
    assert mentions(as_user("bob", "submit", "x", "--id", "a").stderr, "job a", "ann")
    assert "--resources gpu=1" in as_user("bob", "submit", "x", "--gpus", "1").stderr
    assert mentions(as_user("bob", "cancel", "a").stderr, "ann", "raftkv job retry a")
    assert "--queue" in as_user("bob", "logs", "b").stderr


@pytest.mark.parametrize(
    ("name", "content", "command"),
    [
        ("runs.csv", b"\xef\xbb\xbflr,batch size\r\n0.1,32\r\n", "python train.py --lr 0.1 --batch-size 32"),
        ("my runs.TSV", b"lr\tseed\n0.1\t7\n", "python train.py --lr 0.1 --seed 7"),
        ("runs.csv", b'"lr";"seed"\n0,1;7\n', "python train.py --lr 0,1 --seed 7"),
        ("runs.csv", b"sep=,\nlr,seed\n0.1,7\n", "python train.py --lr 0.1 --seed 7"),
        ("runs.csv", b",lr\n0,0.1\n", "python train.py --lr 0.1"),
        ("runs.csv", b"lr\n0.1\n", "python train.py --lr 0.1"),
    ],
)
def test_a_table_is_refused_with_a_command_that_makes_lines_of_it(
    cli, recording_cluster, tmp_path, name, content, command
):
    (tmp_path / name).write_bytes(content)
    code, _, said = cli("job", "submit", "--sweep", "lr", str(tmp_path / name))
    assert (code, recording_cluster.kv.jobs("jobs").list()) == (1, [])
    advice = said.partition("as with: ")[2].rpartition("|")[0]
    assert subprocess.run(advice, shell=True, capture_output=True, text=True, check=True).stdout.strip() == command


@pytest.mark.parametrize(
    "content", ["python a.py x,y\npython a.py z,y\n", "train --rates 1,2\n", "./a.sh\n", "make all\n"]
)
def test_commands_may_be_in_a_csv_file(cli, recording_cluster, tmp_path, content):
    (tmp_path / "runs.csv").write_text(content)
    assert cli("job", "submit", "--sweep", "lr", str(tmp_path / "runs.csv")).code == 0


@pytest.mark.parametrize("words", [("--sweep", "lr"), ("--id", "a", "-")])
def test_a_repeat_from_another_shell_names_the_variable_and_not_its_value(cli, recording_cluster, monkeypatch, words):
    for path, code in (("/secret/one", 0), ("/secret/one", 0), ("/secret/two", 1)):
        monkeypatch.setenv("PATH", path)
        said = cli("job", "submit", "--here", *words, stdin=b"train\n")
        assert said[0] == code
    assert "(--env PATH)" in said.stderr and "--here takes PATH" in said.stderr and "secret" not in said.stderr


@pytest.mark.parametrize(
    "option",
    [
        *("--attempts 1", "--retry-delay 5", "--priority 1", "--class high", "--tenant t", "--directory /", "--keep 5"),
        *("--needs b", "--follows-label a=b", "--label a=b", "--env KEY=secret", "--resources gpu=1", "--run-limit 5"),
    ],
)
def test_a_refused_repeat_names_only_the_option_that_differs(cli, recording_cluster, option):
    cli("job", "submit", "x", "--id", "a")
    recording_cluster.kv.jobs("jobs").prioritize("a", 9)
    name, value = option.split()
    named = option.partition("=")[0] if name in ("--label", "--env", "--resources") else name
    assert f"({named})" in cli("job", "submit", "x", "--id", "a", name, value).stderr


@pytest.mark.parametrize("how", [(), ("--sweep", "lr"), ("--every", "1h")])
def test_sigterm_is_an_argument_of_the_job_that_older_workers_cannot_ignore(cli, recording_cluster, tmp_path, how):
    (tmp_path / "lines").write_text("true\n")
    words = ("job", "submit", str(tmp_path / "lines"), *how, *(() if "--sweep" in how else ("--id", "a")))
    assert [cli(*words, "--sigterm", who).code for who in ("some", "all", "all", "command")] == [2, 0, 0, 1]
    with recording_cluster.kv.jobs("jobs", resources={"raftkv.runs": "commands"}) as older:
        assert [job.sigterm for job in older.list()] == ["all"]
        with pytest.raises(NotAcquired):
            older.claim(0)
