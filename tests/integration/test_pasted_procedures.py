"""The operators' procedures, pasted into a shell that continues after an error, while one of their commands fails.

Shell functions take the place of Docker, Kubernetes and systemd. All paths are moved into the test's folder.
"""

import re
import shlex
import subprocess

import pytest

import raftkv
from raftkv_jepsen.machines.process import RAFTKV, raftkv_environment
from tests.support.runbook import DOCS, RUNBOOKS, block, statements

pytestmark = pytest.mark.integration

PAGES = f"{RUNBOOKS} auth teams moving-from-etcd monitoring"
PLATFORM = ("docker", "kubectl", "helm", "systemctl", "useradd", "mount", "umount")


@pytest.fixture
def paste(tmp_path):
    """Runs a script. The programs in `faked` only record their calls in the file `calls`, and call `failing` fails."""

    def run(script, faked=(), failing=0, **variables):
        (tmp_path / "calls").write_text("")
        lines = [
            "umask 022",
            f'raftkv() {{ {shlex.join(RAFTKV)} "$@"; }}',
            f'record() {{ echo "$*" >>calls; [ $(wc -l <calls) != {failing} ]; }}',
            *(f'{name}() {{ record {name} "$@"; }}' for name in (*PLATFORM, *faked)),
            re.sub(r"/(?=var/lib/|etc/|spare/)", f"{tmp_path}/", script),
        ]
        environment = raftkv_environment(variables)
        return subprocess.run(
            ["bash"], input="\n".join(lines), cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60
        )

    return run


@pytest.mark.parametrize(
    ("heading", "after"),
    [
        ("Restore a backup", "Compose:"),
        ("Restore a backup", "Kubernetes, in a pod"),
        ("Upgrade while a member is down", ""),
        ("Grow the volumes", ""),
        ("Full disks", "Move the data,"),
        ("Full disks", "Move the data back"),
        ("Enable it", ""),
        ("Share a cluster between teams", ""),
        ("Teams in a pool", ""),
        ("A worker for each team", ""),
        ("The steps", "**5."),
        ("Rolling back to etcd", ""),
    ],
)
def test_nothing_runs_after_a_command_that_failed(paste, tmp_path, heading, after):
    script = re.sub(r"kubectl get .* \| xargs ", "", block(heading, after, PAGES))
    faked = ("raftkv", "install", "cp", "sync", "rm")
    assert paste(script, faked).returncode == 0
    calls = (tmp_path / "calls").read_text().splitlines()
    assert len(calls) > 1
    for number, call in enumerate(calls, 1):
        if f"until {call};" not in script:
            assert paste(script, faked, failing=number).returncode != 0, call
            assert (tmp_path / "calls").read_text().splitlines() == calls[:number]


@pytest.mark.parametrize(("runs", "is_restored"), [("false", "false"), ("true", "true"), ("false", "true")])
def test_a_restore_empties_only_a_stopped_member_and_only_once_the_first_is_healthy(paste, tmp_path, runs, is_restored):
    data = tmp_path / "var/lib/raftkv/log"
    data.mkdir(parents=True)
    empty = statements(block("Restore a backup", "systemd, as root"))[-1]
    paste(f"systemctl() {{ {runs}; }}; raftkv() {{ {is_restored}; }}\n{empty}")
    assert data.exists() == ((runs, is_restored) != ("false", "true"))


@pytest.mark.parametrize("is_back", [False, True])
def test_an_interrupted_move_of_the_data_can_be_repeated(paste, tmp_path, is_back):
    folders = [tmp_path / "var/lib/raftkv", tmp_path / "spare/raftkv"]
    source, target = reversed(folders) if is_back else folders
    for folder, content in ((source, "complete"), (target, "comp")):
        (folder / "log").mkdir(parents=True)
        (folder / "log/1").write_text(content)
    for _ in range(2):
        done = paste(block("Full disks", "Move the data back" if is_back else "Move the data,"), ["sync"])
        assert (done.returncode, (target / "log/1").read_text(), list(source.iterdir())) == (0, "complete", [])
        assert "umount" not in (tmp_path / "calls").read_text(), "that would unmount the member's own volume"


def test_a_fetched_backup_is_private_and_survives_a_failed_fetch(healthy, paste, tmp_path):
    assert paste("raftkv snapshot save source", RAFTKV_ENDPOINTS=healthy.endpoints).returncode == 0
    for answer in ("cat source", "false", "head -c 9000 source"):
        paste(f'kubectl() {{ [ "$4" != sh ] || {answer}; }}\n{block("Fetch a backup")}')
        assert (tmp_path / "backup.rkv").read_bytes() == (tmp_path / "source").read_bytes(), answer
    assert (tmp_path / "backup.rkv").stat().st_mode & 0o077 == 0


def test_the_export_for_etcd_is_private_and_survives_a_failed_export(healthy, paste, tmp_path):
    with raftkv.Client(healthy.endpoints, timeout=20) as kv:
        kv.put("exported", "1")
    script = block("Rolling back to etcd", page=PAGES).replace("raftkv import", "record import")
    script = script.replace("10.0.0.1:2379", healthy.endpoints)
    for options, succeeds in (("exported", True), (f"--rev {2**62}", False)):
        assert (paste(re.sub(r"--user \S+", options, script)).returncode == 0) == succeeds
        assert '"exported"' in (tmp_path / "keys.jsonl").read_text()
    assert (tmp_path / "keys.jsonl").stat().st_mode & 0o077 == 0


def test_a_worker_keeps_its_files_if_the_password_or_the_checkout_is_missing(paste, tmp_path):
    script = block("A worker for each team", "Then install", PAGES)
    login, unit = tmp_path / "etc/raftkv/speech.env", tmp_path / "etc/systemd/system/raftkv-speech.service"
    unit.parent.mkdir(parents=True)
    (tmp_path / "deploy").symlink_to(DOCS.parent / "deploy")
    assert paste(script, WORKER_PASSWORD="secret").returncode == 0
    assert paste(script).returncode != 0
    assert "RAFTKV_PASSWORD=secret\n" in login.read_text() and login.stat().st_mode & 0o077 == 0
    (tmp_path / "deploy").unlink()
    assert paste(script, WORKER_PASSWORD="secret").returncode != 0
    assert "\nUser=raftkv-speech\n" in unit.read_text()


def test_no_empty_rules_are_applied_outside_of_a_checkout(paste, tmp_path):
    assert paste(block("Monitoring", "```sh", PAGES)).returncode != 0
    assert (tmp_path / "calls").read_text() == ""


def test_no_command_has_a_password_among_its_arguments():
    for page in (*PAGES.split(), "tls"):
        assert not re.findall(r"--user[ =]\w+:.*|--password[ =].*", (DOCS / f"{page}.md").read_text()), page
