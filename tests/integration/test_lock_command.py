"""`raftkv lock NAME -- COMMAND`: exit codes, tokens, signals while it waits, runs or just holds, and a loss that ends
all that it runs.
"""

import ctypes
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest

from raftkv_jepsen.machines.process import RAFTKV, Process, run_raftkv
from raftkv_jepsen.machines.waiting import wait_until

from .in_process import raftkv_
from .shell import state_of

pytestmark = pytest.mark.integration

LOCK = (*RAFTKV, "lock")
LOOP = "while :; do sleep 0.05; done"


def number_in(path: Path) -> int:
    wait_until(lambda: path.exists() and path.read_text().endswith("\n"), f"{path.name} to be written")
    return int(path.read_text())


def runs(pid):
    return state_of(pid) not in ("", "Z")


def lock_command(cluster, *words, **options):
    return run_raftkv("lock", *words, environment={"RAFTKV_ENDPOINTS": cluster.endpoints}, **options)


def test_the_command_line(healthy, kv):
    leases = {*kv.leases()}
    ran = lock_command(healthy, "cli", "--", "sh", "-c", 'echo "$RAFTKV_LOCK_NAME $RAFTKV_LOCK_TOKEN -x"; exit 7')
    assert ran.returncode == 7, ran.stderr
    name, token, rest = ran.stdout.decode().split()
    assert (name, rest) == ("cli", "-x")
    assert int(token) > 1
    assert lock_command(healthy, "cli", "--", "sh", "-c", "kill -9 $$").returncode == 128 + 9
    assert lock_command(healthy, "cli", "--", "/no/such/command").returncode == 127
    assert lock_command(healthy, "cli", "--", "/etc/passwd").returncode == 126
    said = lock_command(healthy, "cli", "--", "cat", standard_input=b"through\xff")
    assert (said.returncode, said.stdout) == (0, b"through\xff")
    assert {*kv.leases()} <= leases
    with kv.lock("cli", owner="a test"):
        refused = lock_command(healthy, "cli", "--wait", "0.3", "--", "true")
        assert refused.returncode == 4
        assert refused.stderr.decode().startswith("raftkv lock: not_acquired: ")
        listed = raftkv_(healthy, "lock", "cli", "--queue")[1]
        assert "held" in listed
        assert "a test" in listed
    assert lock_command(healthy, "cli", "--queue", "--", "true").returncode == 2


def test_a_command_writes_under_its_token(healthy, kv):
    program = " ".join(RAFTKV)
    guard = '--guard "$RAFTKV_LOCK_KEY:$RAFTKV_LOCK_TOKEN"'
    said = lock_command(
        healthy, "token", "--", "sh", "-c", f"{program} put shell x {guard}; {program} del shell {guard}"
    )
    assert (said.returncode, said.stdout) == (0, b"OK\n1\n"), said.stderr
    with kv.lock("token") as lock:
        stale = f"{lock.key.decode()}:{lock.token - 1}"
        for words in (("put", "shell", "x"), ("del", "shell")):
            code, _, error = raftkv_(healthy, *words, "--guard", stale)
            assert (code, "fencing_token_stale" in error) == (1, True)
    for bad in ("token", "token:", ":5", "token:x", "token:0"):
        assert raftkv_(healthy, "put", "shell", "x", "--guard", bad)[0] == 2
    assert kv.get("shell") is None


@pytest.mark.parametrize(
    ("send", "number", "trap", "code"),
    [
        (os.killpg, signal.SIGINT, "", 128 + signal.SIGINT),  # Ctrl-C goes to the whole foreground group
        (os.killpg, signal.SIGINT, "trap 'exit 7' INT;", 7),
        (os.kill, signal.SIGTERM, "", 128 + signal.SIGTERM),
    ],
    ids=["Ctrl-C", "its own answer to Ctrl-C", "SIGTERM"],
)
def test_a_signal_goes_to_the_command_and_the_lock_comes_back(kv, start, tmp_path, send, number, trap, code):
    # `sh -c` catches the signal. While it starts a command, it handles it only after that one has ended.
    process = start(*LOCK, "told", "--", "sh", "-c", f"{trap} echo $$ > {tmp_path}/pid; {LOOP}")
    pid = number_in(tmp_path / "pid")
    send(process.pid, number)
    assert process.wait_exit() == code
    assert not runs(pid)
    kv.lock("told").acquire(0)  # given back, and not run out


def threads_that_take(process: Process, number: int) -> list[int]:
    """The other threads of a process that do not block this signal."""
    found = []
    for task in Path(f"/proc/{process.pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # a thread may end meanwhile
            blocked = int((task / "status").read_text().partition("SigBlk:")[2].split()[0], 16)
            if int(task.name) != process.pid and not blocked >> (number - 1) & 1:
                found.append(int(task.name))
    return sorted(found)


def test_a_signal_that_another_thread_receives_ends_the_command(kv, start, tmp_path):
    """As one does that comes right before the main thread begins to wait."""
    process = start(*LOCK, "thread", "--", "sh", "-c", f"echo $$ > {tmp_path}/pid; exec sleep 100")
    number_in(tmp_path / "pid")
    other, *_ = threads_that_take(process, signal.SIGTERM)
    assert ctypes.CDLL(None).tgkill(process.pid, other, signal.SIGTERM) == 0
    assert process.wait_exit() == 128 + signal.SIGTERM


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_while_it_waits_leaves_no_place(kv, start, number):
    with kv.lock("busy") as lock:
        process = start(*LOCK, "busy", "--", "true")
        wait_until(lambda: len(lock.queue()) == 2, "it to queue up")
        os.killpg(process.pid, number)
        assert process.wait_exit() == 128 + number
        assert len(lock.queue()) == 1
        assert "Traceback" not in process.log_text()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_while_it_just_holds(kv, start, number):
    process = start(*LOCK, "held")
    wait_until(lambda: process.log_text().endswith("\n"), "it to say that it holds the lock")
    os.killpg(process.pid, number)
    assert process.wait_exit() == 0
    kv.lock("held").acquire(0)


def test_a_holder_that_is_killed_frees_the_lock_in_its_time_and_not_before(kv, start, tmp_path):
    process = start(*LOCK, "killed", "--ttl", "3", "--", "sh", "-c", f"echo $$ > {tmp_path}/pid; {LOOP}")
    pid = number_in(tmp_path / "pid")
    (holder,) = kv.lock("killed").queue()
    earliest_at = time.monotonic() + kv.lease_ttl(holder.lease).remaining
    process.kill()
    with kv.lock("killed") as lock:
        assert time.monotonic() >= earliest_at - 0.1
        assert lock.token > holder.token
    wait_until(lambda: not runs(pid), "the command to have ended with its holder")


@pytest.mark.parametrize("trap", ["", "trap '' TERM;"], ids=["it ends at SIGTERM", "it ignores SIGTERM"])
def test_a_loss_ends_the_command_and_children_that_do_not_listen(kv, start, tmp_path, trap):
    child = f"trap '' TERM; echo $$ > {tmp_path}/child; {LOOP}"
    script = f'{trap} sh -c "$0" & echo $$ > {tmp_path}/pid; exec sleep 100'
    process = start(*LOCK, "lost", "--ttl", "3", "--grace", "0.5", "--", "sh", "-c", script, child)
    pid, child_pid = number_in(tmp_path / "pid"), number_in(tmp_path / "child")
    kv.lease_revoke(kv.lock("lost").queue()[0].lease)
    assert process.wait_exit(13) == 1
    assert "lock_lost" in process.log_text()
    assert not state_of(pid)
    wait_until(lambda: not runs(child_pid), "the child to be gone")


@pytest.mark.parametrize(
    ("verb", "key"),
    [
        (("lock", "taken"), "RAFTKV_LOCK_KEY"),
        (("semaphore", "taken-share", "--capacity", "1"), "RAFTKV_SEMAPHORE_KEY"),
        (("elect", "taken-lead"), "RAFTKV_ELECTION_KEY"),
    ],
    ids=["lock", "semaphore", "elect"],
)
@pytest.mark.parametrize("command_code", [0, 7])
def test_a_command_that_ends_before_its_loss_is_told_has_not_succeeded(healthy, verb, key, command_code):
    """Somebody takes the lock away just before the command ends."""
    take = f'{" ".join(RAFTKV)} del "${key}"; exit {command_code}'
    done = run_raftkv(*verb, "--", "sh", "-c", take, environment={"RAFTKV_ENDPOINTS": healthy.endpoints})
    assert done.returncode == 1, done
    assert b"lock_lost" in done.stderr


def test_names_in_the_cluster_are_listed_and_offered(healthy, kv):
    def offered(*words: str) -> list[str]:
        words = ("completion", "words", "--", "--endpoints", healthy.endpoints, *words)
        return run_raftkv(*words).stdout.decode().split()

    with kv.lock("listed a", owner="ann"), kv.lock("listed-b"), kv.jobs("listed") as jobs:
        jobs.submit("x", job_id="train-7")
        wait_until(lambda: offered("lock", "listed-") == ["listed-b"], "the lock to be offered")
        wait_until(lambda: offered("job", "show", "--queue", "listed", "tr") == ["train-7"], "the job to be offered")
        wait_until(lambda: "listed" in offered("job", "list", "--queue", ""), "the queue to be offered")
        assert {"n1", "n2"} <= {*offered("move-leader", "")}
        rows = run_raftkv("lock", "--queue", "--endpoints", healthy.endpoints).stdout.decode().splitlines()
        assert [row.split()[:4] for row in rows if "ann" in row] == [["listed", "a", "lock", "ann"]]
    assert offered("semaphore", "listed") == []


def test_nothing_is_offered_when_no_member_answers(closed_address):
    done = run_raftkv("completion", "words", "--", "--endpoints", closed_address, "lock", "")
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")
