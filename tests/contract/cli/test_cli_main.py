"""Exit codes and error messages: one line on stderr, and no request for an invalid command line."""

import _thread
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftkv import errors

BAD_USAGE = [
    ([], "a verb is missing"),
    (["frobnicate"], "unknown verb 'frobnicate'"),
    (["gett", "k"], "did you mean get?"),
    (["--no-such", "get", "k"], "unknown option --no-such"),
    (["get"], "KEY is missing"),
    (["get", ""], "KEY is empty"),
    (["get", "a", "b"], "unexpected argument 'b'"),
    (["get", "k", "--prefx"], "did you mean --prefix?"),
    (["get", "k", "--prefix", "--range-end", "z"], "exclude each other"),
    (["get", "k", "--prefix", "--keys-only", "--count-only"], "exclude each other"),
    (["get", "k", "--prefix", "--raw"], "--raw prints the value of one key"),
    (["get", "k", "--raw", "-o", "json"], "--raw prints the value of one key"),
    (["get", "k", "--limit", "3"], "--limit needs --prefix, --range-end or --from-key"),
    (["get", "k", "--sort", "mod"], "--sort needs"),
    (["get", "k", "--prefix", "--limit", "0"], "--limit '0' is not between 1"),
    (["get", "k", "--prefix", "--sort", "size"], "--sort 'size' is not one of"),
    (["get", "k", "--rev", "-3"], "--rev '-3' is not between 1"),
    (["get", "k", "--range-end", ""], "--range-end is empty"),
    (["get", "k", "-o", "yaml"], "--output 'yaml' is not one of"),
    (["get", "k", "--timeout", "soon"], "--timeout 'soon'"),
    (["get", "k", "--timeout", "-1"], "--timeout '-1'"),
    (["get", "k", "--timeout"], "--timeout needs a value"),
    (["get", "k", "--endpoints", "no sense"], "--endpoints: "),
    (["get", "k", "--endpoints", "127.0.0.1:99999"], "127.0.0.1:99999"),
    (["get", "k", "--cluster-name", ""], "--cluster-name is empty"),
    (["put", "k"], "VALUE is missing: the value, or - for standard input"),
    (["lock", "x", "ls"], "unexpected argument 'ls' (write -- before a command)"),
    (["lock", "x", "rsync", "--delete"], "unknown option --delete; the options of a command stand after --"),
    (["lock", "x", "--"], "there is no command after --"),
    (["lock", "x", "--wait", "-1"], "--wait '-1'"),
    (["jobs", "list"], "there is no verb jobs: use raftkv job"),
    (["job", "submit"], "submit needs either PAYLOAD or -- COMMAND"),
    (["job", "submit", "x", "--", "y"], "submit needs either PAYLOAD or -- COMMAND"),
    (["job", "show", "--", "x", "y"], "show takes ID, but 2 arguments were given"),
    (["elcet", "x"], "unknown verb 'elcet'; did you mean elect?"),
    (["gte", "x"], "unknown verb 'gte'; did you mean get?"),
    (["ls"], "there is no verb ls: use raftkv get PREFIX --prefix --keys-only"),
    (["endpoint", "hashkv"], "there is no verb endpoint: use raftkv status or raftkv health"),
    (["put", "", "v"], "KEY is empty"),
    (["put", "k", "v", "w"], "unexpected argument after VALUE"),
    (["del"], "KEY is missing"),
    (["del", ""], "KEY is empty"),
    (["del", "k", "--prefix", "--range-end", "z"], "exclude each other"),
    (["del", "", "--from-key"], "confirm with --all"),
    (["txn", "a", "b"], "unexpected argument 'b'"),
    (["status", "n1"], "unexpected argument 'n1'"),
    (["health", "n1"], "unexpected argument 'n1'"),
    (["move-leader", "n1", "n2"], "unexpected argument 'n2'"),
    (["bench"], "KIND is missing"),
    (["bench", "scan"], "KIND 'scan' is not one of put, get"),
    (["bench", "put", "--in-flight", "0"], "--in-flight '0'"),
    (["bench", "put", "--in-flight", "2", "--processes", "3"], "--processes 3 needs"),
    (["bench", "put", "--seconds", "-1"], "--seconds '-1'"),
    (["dev", "--nodes", "0"], "--nodes '0'"),
    (["dev", "--port", "70000"], "--port '70000'"),
    (["dev", "--port", "65533"], "--port 65533 is too high"),
    (["dev", "--data-dir", ""], "--data-dir is empty"),
    (["dev", "--endpoints", "a:1"], "unknown option --endpoints"),
    (["--endpoints", "a:1", "dev"], "dev has no option --endpoints"),
    (["--timeout", "3", "serve"], "serve has no option --timeout"),
    (["dev", "--cluster-name", "two words"], "--cluster-name 'two words' must be 1 to 64 letters"),
    (["serve", "--no-such"], "--no-such"),
    (["serve", "stray"], "stray"),
    (["serve", "--name"], "--name"),
    (["semaphore", "s", "--", "true"], "--capacity is required"),
    (["semaphore", "", "--capacity", "1"], "NAME is empty"),
    (["semaphore", "s", "--capacity", "0"], "--capacity '0' is not between 1"),
    (["semaphore", "s", "--capacity", "2", "--weight", "3"], "--weight 3 is more than --capacity 2"),
    (["semaphore", "s", "--queue", "--resize", "2"], "exclude each other"),
    (["semaphore", "s", "--queue", "--", "true"], "--queue cannot be combined with a command"),
    (["version", "now"], "unexpected argument 'now'"),
]


@pytest.mark.parametrize("words", [["--join-usr", "root:secret"], ["--join-usr=root:secret"]])
def test_a_misspelled_option_is_named_without_its_value(cli, words):
    code, _, stderr = cli("serve", *words)
    assert code == 2
    assert "--join-usr" in stderr
    assert "secret" not in stderr


@pytest.mark.parametrize(("words", "complaint"), BAD_USAGE, ids=[" ".join(words) for words, _ in BAD_USAGE])
def test_bad_usage_is_one_line_and_sends_no_request(bad_usage, words, complaint):
    assert complaint in bad_usage(*words)


def test_a_bad_variable_is_named(cli, cluster, monkeypatch):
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
def test_errors_become_exit_codes(cli, cluster, error, code_of_write, code_of_read):
    cluster.error = error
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


def test_control_characters_in_a_message_are_escaped(cli, cluster):
    cluster.error = errors.InvalidRequest("two\nlines and \x1b[31mred")
    assert cli("get", "k").stderr == "raftkv get: invalid_request: two lines and \\x1b[31mred\n"


def test_an_internal_error_is_one_line(cli, cluster, monkeypatch):
    cluster.instead["status"] = lambda: None  # what a bug looks like
    code, _, stderr = cli("status")
    assert code == 1
    assert stderr.startswith("raftkv status: internal: TypeError")
    assert len(stderr.splitlines()) == 1
    monkeypatch.setenv("RAFTKV_DEBUG", "1")
    with pytest.raises(TypeError):
        cli("status")


def test_interrupt_is_quiet(cli, cluster):
    cluster.error = KeyboardInterrupt()  # raised where an error is
    assert cli("put", "k", "v") == (130, b"", "")


@pytest.mark.parametrize(
    ("script", "complaint"),
    [
        (b"", "the transaction is empty"),
        (b"nonsense\n", "line 1"),
        (b"\xff\n", "line 1"),
        (b"\nput k\n", "line 2"),
        (b'\n\nput k "unclosed\n', "line 3"),
    ],
)
def test_a_bad_transaction_names_its_line(cli, cluster, script, complaint):
    code, stdout, stderr = cli("txn", stdin=script)
    assert (code, stdout) == (1, b"")
    assert stderr.startswith("raftkv txn: standard input: ")
    assert complaint in stderr
    assert cluster.asked == []


def test_a_missing_file_is_named(cli, cluster):
    code, _, stderr = cli("txn", "/no/such/file")
    assert code == 1
    assert stderr == "raftkv txn: /no/such/file: No such file or directory\n"


def environment(project: Path) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join((str(project), str(project / "cli")))}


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


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux: /dev/full")
def test_a_full_disk_is_one_line(project):
    command = [sys.executable, "-m", "raftkv_cli", "--help"]
    with open("/dev/full", "wb") as full:
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, env=environment(project), timeout=30)
    assert done.returncode == 1
    assert done.stderr == b"raftkv: No space left on device\n"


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
    advice = "pip install '.[server]' in raftkv's clone"
    assert err == f"raftkv {verb}: missing_extra: raftkv {verb} needs uvloop, lmdb: {advice}\n"


def test_without_a_cluster_the_way_to_one_is_named(cli, cluster):
    """Only for the default endpoint: a user who named another one has a cluster."""
    cluster.error = errors.Unreachable("no answer")
    assert "`raftkv dev`" in cli("get", "k").stderr
    assert "`raftkv dev`" not in cli("get", "k", "--endpoints", "a:1").stderr


def test_a_cluster_that_starts_is_worth_a_second_try(cli, cluster):
    cluster.error = errors.NoQuorum()
    assert "try again or set a longer --timeout" in cli("put", "k", "v").stderr
    cluster.error = errors.NoQuorum(may_have_happened=True)
    assert "try again" not in cli("put", "k", "v").stderr


def test_a_verb_does_not_end_before_its_helper_thread_has_started(cli, monkeypatch):
    """Python 3.11.2 crashes if a thread is scheduled for the first time after the interpreter has ended."""
    start, scheduled = _thread.start_new_thread, []

    def late(function):
        time.sleep(0.05)
        scheduled.append(function)
        function()

    monkeypatch.setattr(_thread, "start_new_thread", lambda function, _: start(late, (function,)))
    assert (cli("version").code, len(scheduled)) == (0, 1)
