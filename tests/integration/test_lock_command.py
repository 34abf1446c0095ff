"""`raftkv lock NAME -- COMMAND` in the middle of things: Ctrl-C while it waits, runs or just holds, and a loss that ends all that it runs."""

import ctypes
import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Callable, Iterator

import pytest

import raftkv

from .harness.cluster import Cluster
from .harness.process import RAFTKV, Process, run_raftkv
from .harness.waiting import wait_until

pytestmark = pytest.mark.integration

StartLock = Callable[..., Process]


@pytest.fixture
def start(healthy: Cluster, tmp_path: Path) -> Iterator[StartLock]:
    """Starts `raftkv lock` in a process group of its own, as a shell would."""
    started: list[Process] = []

    def begin(*words: str) -> Process:
        command = (*RAFTKV, "lock", "--endpoints", healthy.endpoints, *words)
        started.append(Process(command, tmp_path / f"log{len(started)}"))
        return started[-1]

    yield begin
    for process in started:
        process.kill()


def interrupt(process: Process, number: int = signal.SIGINT) -> None:
    """Ctrl-C goes to the whole foreground group."""
    os.killpg(process.pid, number)


def runs(pid: int) -> bool:
    """Whether it is there and no corpse that waits to be collected."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


def number_in(path: Path) -> int:
    wait_until(lambda: path.exists() and path.read_text().endswith("\n"), f"{path.name} to be written")
    return int(path.read_text())


def test_ctrl_c_goes_to_the_command_and_the_lock_comes_back(
    kv: raftkv.Client, start: StartLock, tmp_path: Path
) -> None:
    # `sh -c` catches the signal. While it starts a command, it handles it only after that one has ended.
    process = start("shell", "--", "sh", "-c", f"echo $$ > {tmp_path}/pid; while :; do sleep 0.05; done")
    pid = number_in(tmp_path / "pid")
    interrupt(process)
    assert process.wait_exit() == 128 + signal.SIGINT
    assert not runs(pid)
    kv.lock("shell").acquire(0)  # given back, and not run out


def threads_that_take(process: Process, number: int) -> list[int]:
    """The other threads of a process that do not block this signal."""
    found = []
    for task in Path(f"/proc/{process.pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # a thread may end meanwhile
            blocked = int((task / "status").read_text().partition("SigBlk:")[2].split()[0], 16)
            if int(task.name) != process.pid and not blocked >> (number - 1) & 1:
                found.append(int(task.name))
    return sorted(found)


def test_a_signal_that_another_thread_receives_ends_the_command(
    kv: raftkv.Client, start: StartLock, tmp_path: Path
) -> None:
    """As one does that comes right before the main thread begins to wait."""
    process = start("thread", "--", "sh", "-c", f"echo $$ > {tmp_path}/pid; exec sleep 100")
    number_in(tmp_path / "pid")
    other, *_ = threads_that_take(process, signal.SIGTERM)
    assert ctypes.CDLL(None).tgkill(process.pid, other, signal.SIGTERM) == 0
    assert process.wait_exit() == 128 + signal.SIGTERM


def test_a_command_may_have_its_own_answer_to_ctrl_c(kv: raftkv.Client, start: StartLock, tmp_path: Path) -> None:
    script = f"trap 'exit 7' INT; echo $$ > {tmp_path}/pid; while :; do sleep 0.05; done"
    process = start("trap", "--", "sh", "-c", script)
    number_in(tmp_path / "pid")
    interrupt(process)
    assert process.wait_exit() == 7
    kv.lock("trap").acquire(0)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_while_it_waits_leaves_no_place(kv: raftkv.Client, start: StartLock, number: int) -> None:
    with kv.lock("busy") as lock:
        process = start("busy", "--", "true")
        wait_until(lambda: len(lock.queue()) == 2, "it to queue up")
        interrupt(process, number)
        assert process.wait_exit() == 128 + number
        assert len(lock.queue()) == 1
        assert "Traceback" not in process.log_text()


def test_ctrl_c_while_it_just_holds(kv: raftkv.Client, start: StartLock) -> None:
    process = start("held")
    wait_until(lambda: kv.lock("held").queue() and process.log_text(), "it to hold the lock")
    interrupt(process)
    assert process.wait_exit() == 0
    kv.lock("held").acquire(0)


def test_a_loss_ends_children_that_outlive_the_command(kv: raftkv.Client, start: StartLock, tmp_path: Path) -> None:
    """The command ends at the first word, one of its children does not listen."""
    child = f"trap '' TERM; echo $$ > {tmp_path}/child; while :; do sleep 0.05; done"
    script = (
        f'sh -c "$0" & while [ ! -s {tmp_path}/child ]; do sleep 0.02; done; echo $$ > {tmp_path}/pid; exec sleep 100'
    )
    process = start("lost", "--ttl", "3", "--grace", "0.5", "--", "sh", "-c", script, child)
    pid, child_pid = number_in(tmp_path / "pid"), number_in(tmp_path / "child")
    kv.lease_revoke(kv.lock("lost").queue()[0].lease)
    assert process.wait_exit(30) == 1
    assert "lock_lost" in process.log_text()
    assert not runs(pid)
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
def test_a_command_that_ends_before_its_loss_is_told_has_not_succeeded(
    healthy: Cluster, verb: tuple[str, ...], key: str, command_code: int
) -> None:
    """Somebody takes the lock away just before the command ends."""
    take = f'{" ".join(RAFTKV)} del "${key}"; exit {command_code}'
    done = run_raftkv(*verb, "--", "sh", "-c", take, environment={"RAFTKV_ENDPOINTS": healthy.endpoints})
    assert done.returncode == 1, done
    assert b"lock_lost" in done.stderr


def test_names_in_the_cluster_are_listed_and_offered(healthy: Cluster, kv: raftkv.Client) -> None:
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


def test_nothing_is_offered_when_no_member_answers(closed_address: str) -> None:
    done = run_raftkv("completion", "words", "--", "--endpoints", closed_address, "lock", "")
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")
