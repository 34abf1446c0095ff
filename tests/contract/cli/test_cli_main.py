"""Exit codes and error messages: one line on stderr, and no request for an invalid command line."""

import _thread
import errno
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftkv import errors
from tests.contract.messages import mentions

BAD_USAGE = [
    ([], ["verb", "missing"]),
    (["frobnicate"], ["verb", "'frobnicate'"]),
    (["gett", "k"], ["'gett'", "get"]),
    (["--no-such", "get", "k"], ["unknown", "--no-such"]),
    (["get"], ["KEY", "missing"]),
    (["get", ""], ["KEY", "empty"]),
    (["get", "a", "b"], ["unexpected", "'b'"]),
    (["get", "k", "--prefx"], ["--prefx", "--prefix"]),
    (["get", "k", "--prefix", "--range-end", "z"], ["--prefix", "--range-end"]),
    (["get", "k", "--prefix", "--keys-only", "--count-only"], ["--keys-only", "--count-only"]),
    (["get", "k", "--prefix", "--raw"], ["--raw", "one key"]),
    (["get", "k", "--raw", "-o", "json"], ["--raw", "one key"]),
    (["get", "k", "--limit", "3"], ["--limit", "--prefix", "--range-end", "--from-key"]),
    (["get", "k", "--sort", "mod"], ["--sort", "--prefix"]),
    (["get", "k", "--prefix", "--limit", "0"], ["--limit", "'0'", "1"]),
    (["get", "k", "--prefix", "--sort", "size"], ["--sort", "'size'"]),
    (["get", "k", "--rev", "-3"], ["--rev", "'-3'", "1"]),
    (["get", "k", "--range-end", ""], ["--range-end", "empty"]),
    (["get", "k", "-o", "yaml"], ["--output", "'yaml'"]),
    (["get", "k", "--timeout", "soon"], ["--timeout", "'soon'"]),
    (["get", "k", "--timeout", "-1"], ["--timeout", "'-1'"]),
    (["get", "k", "--timeout"], ["--timeout", "value"]),
    (["get", "k", "--endpoints", "no sense"], ["--endpoints:"]),
    (["get", "k", "--endpoints", "127.0.0.1:99999"], ["127.0.0.1:99999"]),
    (["get", "k", "--cluster-name", ""], ["--cluster-name", "empty"]),
    (["put", "k"], ["VALUE", "missing", "-"]),
    (["lock", "x", "ls"], ["'ls'", "--"]),
    (["lock", "x", "rsync", "--delete"], ["--delete", "--"]),
    (["lock", "x", "--"], ["command", "--"]),
    (["lock", "x", "--wait", "-1"], ["--wait", "'-1'"]),
    (["jobs", "list"], ["jobs", "raftkv job"]),
    (["job", "submit"], ["PAYLOAD", "-- COMMAND"]),
    (["job", "submit", "x", "--", "y"], ["PAYLOAD", "-- COMMAND"]),
    (["job", "show", "--", "x", "y"], ["ID", "2"]),
    (["elcet", "x"], ["'elcet'", "elect"]),
    (["gte", "x"], ["'gte'", "get"]),
    (["ls"], ["raftkv get PREFIX --prefix --keys-only"]),
    (["endpoint", "hashkv"], ["raftkv status", "raftkv health"]),
    (["put", "", "v"], ["KEY", "empty"]),
    (["put", "k", "v", "w"], ["unexpected", "VALUE"]),
    (["del"], ["KEY", "missing"]),
    (["del", ""], ["KEY", "empty"]),
    (["del", "k", "--prefix", "--range-end", "z"], ["--prefix", "--range-end"]),
    (["del", "", "--from-key"], ["--all"]),
    (["txn", "a", "b"], ["unexpected", "'b'"]),
    (["status", "n1"], ["unexpected", "'n1'"]),
    (["health", "n1"], ["unexpected", "'n1'"]),
    (["move-leader", "n1", "n2"], ["unexpected", "'n2'"]),
    (["bench"], ["KIND", "missing"]),
    (["bench", "scan"], ["'scan'", "put", "get"]),
    (["bench", "put", "--in-flight", "0"], ["--in-flight", "'0'"]),
    (["bench", "put", "--in-flight", "2", "--processes", "3"], ["--processes 3"]),
    (["bench", "put", "--seconds", "-1"], ["--seconds", "'-1'"]),
    (["dev", "--nodes", "0"], ["--nodes", "'0'"]),
    (["dev", "--port", "70000"], ["--port", "'70000'"]),
    (["dev", "--port", "65533"], ["--port", "65533"]),
    (["dev", "--data-dir", ""], ["--data-dir", "empty"]),
    (["dev", "--endpoints", "a:1"], ["unknown", "--endpoints"]),
    (["--endpoints", "a:1", "dev"], ["dev", "--endpoints"]),
    (["--timeout", "3", "serve"], ["serve", "--timeout"]),
    (["dev", "--cluster-name", "two words"], ["--cluster-name", "'two words'", "64"]),
    (["serve", "--no-such"], ["--no-such"]),
    (["serve", "stray"], ["stray"]),
    (["serve", "--name"], ["--name"]),
    (["semaphore", "s", "--", "true"], ["--capacity", "required"]),
    (["semaphore", "", "--capacity", "1"], ["NAME", "empty"]),
    (["semaphore", "s", "--capacity", "0"], ["--capacity", "'0'", "1"]),
    (["semaphore", "s", "--capacity", "2", "--weight", "3"], ["--weight 3", "--capacity 2"]),
    (["semaphore", "s", "--queue", "--resize", "2"], ["--queue", "--resize"]),
    (["semaphore", "s", "--queue", "--", "true"], ["--queue", "command"]),
    (["version", "now"], ["unexpected", "'now'"]),
]


@pytest.mark.parametrize("words", [["--join-usr", "root:secret"], ["--join-usr=root:secret"]])
def test_a_misspelled_option_is_named_without_its_value(cli, words):
    code, _, stderr = cli("serve", *words)
    assert code == 2
    assert "--join-usr" in stderr
    assert "secret" not in stderr


@pytest.mark.parametrize(("words", "facts"), BAD_USAGE, ids=[" ".join(words) for words, _ in BAD_USAGE])
def test_bad_usage_is_one_line_and_sends_no_request(bad_usage, words, facts):
    assert mentions(bad_usage(*words), *facts)


def test_a_bad_variable_is_named(cli, recording_cluster, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", "here and there")
    code, _, stderr = cli("get", "k")
    assert code == 2
    assert "RAFTKV_ENDPOINTS" in stderr
    assert cli("version").code == 0


ENDINGS = [
    (errors.NoQuorum(), 4, 4),
    (errors.NoQuorum(may_have_happened=True), 5, 4),
    (errors.Unreachable(), 4, 4),
    (errors.NotLeader(), 4, 4),
    (errors.ShuttingDown(), 4, 4),
    (errors.DeadlineExceeded(), 4, 4),
    (errors.DeadlineExceeded(may_have_happened=True), 5, 4),
    (errors.OutcomeUnknown(), 5, 1),
    (errors.LeadershipLost(), 5, 1),
    (errors.Overloaded(), 1, 1),
    (errors.KeyTooLarge(), 1, 1),
    (errors.ClusterMismatch(), 1, 1),
    (errors.KeyNotFound(), 3, 3),
    (errors.ConfigError(), 2, 2),
    (errors.Internal(), 5, 1),
]


@pytest.mark.parametrize(
    ("error", "code_of_write", "code_of_read"),
    ENDINGS,
    ids=[f"{error.code}-{error.may_have_happened}" for error, _, _ in ENDINGS],
)
def test_errors_become_exit_codes(cli, recording_cluster, error, code_of_write, code_of_read):
    recording_cluster.error = error
    for words, expected in [
        (["put", "k", "v"], code_of_write),
        (["del", "k"], code_of_write),
        (["move-leader"], code_of_write),
        (["get", "k"], code_of_read),
        (["get", "k", "--prefix"], code_of_read),
        (["status"], code_of_read),
    ]:
        code, stdout, stderr = cli(*words)
        assert (code, stdout) == (expected, b""), words
        assert stderr.startswith(f"raftkv {words[0]}: {error.code}: ")
        assert len(stderr.splitlines()) == 1
        assert ("may have happened" in stderr) == (expected == 5 or error.code == "outcome_unknown")


def test_control_characters_in_a_message_are_escaped(cli, recording_cluster):
    recording_cluster.error = errors.InvalidRequest("two\nlines and \x1b[31mred")
    assert cli("get", "k").stderr == "raftkv get: invalid_request: two lines and \\x1b[31mred\n"


def test_an_internal_error_is_one_line(cli, recording_cluster, monkeypatch):
    recording_cluster.instead["status"] = lambda: None  # what a bug looks like
    code, _, stderr = cli("status")
    assert code == 1
    assert stderr.startswith("raftkv status: internal: TypeError")
    assert len(stderr.splitlines()) == 1
    monkeypatch.setenv("RAFTKV_DEBUG", "1")
    with pytest.raises(TypeError):
        cli("status")


def test_interrupt_is_quiet(cli, recording_cluster):
    recording_cluster.error = KeyboardInterrupt()  # raised where an error is
    assert cli("put", "k", "v") == (130, b"", "")


@pytest.mark.parametrize(
    ("script", "complaint"),
    [
        (b"", "empty"),
        (b"nonsense\n", "line 1"),
        (b"\xff\n", "line 1"),
        (b"\nput k\n", "line 2"),
        (b'\n\nput k "unclosed\n', "line 3"),
    ],
)
def test_a_bad_transaction_names_its_line(cli, recording_cluster, script, complaint):
    code, stdout, stderr = cli("txn", stdin=script)
    assert (code, stdout) == (1, b"")
    assert stderr.startswith("raftkv txn: standard input: ")
    assert complaint in stderr
    assert recording_cluster.asked == []


def test_a_missing_file_is_named(cli, recording_cluster):
    code, _, stderr = cli("txn", "/no/such/file")
    assert code == 1
    assert mentions(stderr, "raftkv txn:", "/no/such/file", os.strerror(errno.ENOENT))
    assert len(stderr.splitlines()) == 1


def environment(project: Path) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join((str(project), str(project / "cli")))}


@pytest.mark.slow
def test_a_closed_pipe_is_no_error(project):
    """`raftkv --help | true`: the pipe is closed before anything is written."""
    read_end, write_end = os.pipe()
    os.close(read_end)
    command = [sys.executable, "-m", "raftkv_cli", "--help"]
    done = subprocess.run(command, stdout=write_end, stderr=subprocess.PIPE, env=environment(project), timeout=30)
    os.close(write_end)
    assert (done.returncode, done.stderr) == (141, b"")


@pytest.mark.slow
@pytest.mark.parametrize(("words", "code"), [("--help", 0), ("get", 2)])
@pytest.mark.parametrize("closed", [">&-", "2>&-", "<&- >&- 2>&-"])
def test_closed_outputs_change_nothing(project, words, code, closed):
    """As some cron jobs and supervisors start programs."""
    command = ["sh", "-c", f'exec "$@" {closed}', "sh", sys.executable, "-m", "raftkv_cli", words]
    assert subprocess.run(command, env=environment(project), timeout=30, check=False).returncode == code


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux: /dev/full")
def test_a_full_disk_is_one_line(project):
    command = [sys.executable, "-m", "raftkv_cli", "--help"]
    with open("/dev/full", "wb") as full:
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, env=environment(project), timeout=30)
    assert done.returncode == 1
    assert mentions(done.stderr, "raftkv:", os.strerror(errno.ENOSPC))
    assert len(done.stderr.splitlines()) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("verb", "exit_code"), [("serve", 0), ("watch", 143), ("--help", 143)])
def test_sigterm_while_process_1_of_a_container_starts(project, verb, exit_code):
    """The image blocks the signal until the program has a handler. A member that ends when asked to has not failed."""

    def signal_that_waits() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM,))
        os.kill(os.getpid(), signal.SIGTERM)

    command = [sys.executable, "-m", "raftkv_cli", verb]
    done = subprocess.run(command, env=environment(project), preexec_fn=signal_that_waits, timeout=30, check=False)
    assert done.returncode == exit_code


@pytest.mark.parametrize("verb", ["dev", "serve"])
def test_missing_packages_of_a_member_are_named(cli, monkeypatch, new_closed_address, tmp_path, verb):
    """In one line, before any process starts."""
    monkeypatch.setitem(sys.modules, "uvloop", None)
    monkeypatch.setitem(sys.modules, "lmdb", None)
    client, peer = new_closed_address(), new_closed_address()
    member = ("--name", "n1", "--listen", client, "--listen-peer", peer, "--initial-cluster", f"n1={peer}")
    code, _, err = cli(verb, *(member if verb == "serve" else ("--port", "0")), "--data-dir", str(tmp_path))
    assert code == 1
    assert err.startswith(f"raftkv {verb}: missing_extra: ") and len(err.splitlines()) == 1
    assert mentions(err, "uvloop", "lmdb", "pip install '.[server]'")


def test_without_a_cluster_the_way_to_one_is_named(cli, recording_cluster):
    """Only for the default endpoint: a user who named another one has a cluster."""
    recording_cluster.error = errors.Unreachable("no answer")
    assert "`raftkv dev`" in cli("get", "k").stderr
    assert "`raftkv dev`" not in cli("get", "k", "--endpoints", "a:1").stderr


def test_a_cluster_that_starts_is_worth_a_second_try(cli, recording_cluster):
    recording_cluster.error = errors.NoQuorum()
    assert mentions(cli("put", "k", "v").stderr, "try again", "--timeout")
    recording_cluster.error = errors.NoQuorum(may_have_happened=True)
    assert "try again" not in cli("put", "k", "v").stderr


def test_a_verb_does_not_end_before_its_helper_thread_has_started(cli, monkeypatch):
    start, scheduled = _thread.start_new_thread, []

    def late(function):
        time.sleep(0.05)
        scheduled.append(function)
        function()

    monkeypatch.setattr(_thread, "start_new_thread", lambda function, _: start(late, (function,)))
    assert (cli("version").code, len(scheduled)) == (0, 1)
