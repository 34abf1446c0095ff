"""A child process: its log, its signals, its memory. It never outlives the test.

Children have PR_SET_PDEATHSIG (through setpriv), so none is left when the test process is killed. That signal follows
the thread that started the child: start processes on the main thread only.
"""

import os
import select
import selectors
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Mapping, Sequence

import raftkv
from raftkv_jepsen.machines.fork_server import OWN_NAMESPACE, ForkedProcess, ForkServer
from raftkv_jepsen.machines.waiting import DEADLINE_S, wait_until

REPOSITORY = Path(__file__).resolve().parents[3]
HARNESS_PATH = REPOSITORY / "jepsen-like"
RAFTKV = (sys.executable, "-m", "raftkv_cli")
TEST_BUILD = (sys.executable, "-m", "raftkv_jepsen.testbuild")
LOG_TAIL_BYTES = 6_000

# Each of these has a fork server of its own.
IMPORTED_BY_MEMBERS = (
    "raftkv.server.main",
    "raftkv_cli.main",
    "raftkv_cli.commands.serve",
    # A member imports these only while it starts, because they need optional packages.
    "lmdb",
    "raftkv.server.protocols.etcd.gateway.gateway",
    "raftkv.server.protocols.etcd.grpc.server",
    "raftkv.server.protocols.etcd.server",
    "raftkv.server.protocols.etcd.services",
)
# The test build must apply its patches before it imports anything else.
IMPORTED_BY_TEST_BUILD = tuple(
    f"raftkv_jepsen.testbuild.{name}" for name in ("bugs", "clock", "crashpoints", "versions")
)
IMPORTED_BY_COMMANDS = (
    "raftkv_cli.main",
    "raftkv_cli.commands.doctor",
    "raftkv_cli.commands.job",
    "raftkv_cli.commands.lock",
    "raftkv_cli.jobs.work.worker",
    "raftkv.api.blocking.jobs",
)


def raftkv_environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """The environment of a raftkv process: none of the caller's RAFTKV_* settings, and this checkout's code."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
    build = Path(raftkv.__file__).resolve().parents[1]  # the checkout itself, or where it was compiled to
    paths = os.pathsep.join(map(str, dict.fromkeys((build, REPOSITORY, REPOSITORY / "cli", HARNESS_PATH))))
    return {**inherited, "PYTHONPATH": paths, "PYTHONUNBUFFERED": "1", **(extra or {})}


class Process:
    """A running child whose output goes to a file.

    Members start from a fork server. Other verbs of RAFTKV do so with `is_forked`, which is not for tests of start-up
    or signals.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        log_path: Path,
        *,
        environment: Mapping[str, str] | None = None,
        stdout_path: Path | None = None,
        is_forked: bool = False,
    ) -> None:
        assert threading.current_thread() is threading.main_thread(), "the child would end with the thread"
        self.arguments = tuple(arguments)
        self.log_path = log_path
        self.log_start_bytes = log_path.stat().st_size if log_path.exists() else 0
        with (
            open(os.devnull, "rb") as stdin,
            (stdout_path or log_path).open("ab") as stdout,
            log_path.open("ab") as log,
        ):
            streams = (stdin.fileno(), stdout.fileno(), log.fileno())
            self._popen = _start(arguments, environment or raftkv_environment(), log_path.parent, streams, is_forked)

    @property
    def pid(self) -> int:
        return self._popen.pid

    @property
    def exit_code(self) -> int | None:
        """None while it runs."""
        return self._popen.poll()

    def send(self, signal_number: int) -> None:
        """Sends a signal. Ignored when the process has exited."""
        self._popen.send_signal(signal_number)

    def wait_exit(self, deadline_s: float = 10.0) -> int:
        """The exit code. Raises AssertionError when it still runs at the deadline."""
        try:
            return self._popen.wait(deadline_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"process {self.pid} still runs after {deadline_s:g} s: {self.arguments}") from None

    def kill(self) -> None:
        """SIGKILL and reap; works on a paused process and on one that has exited."""
        self.send(signal.SIGKILL)
        self._popen.wait(10)

    def log_text(self) -> str:
        """What it has written to its log since it started."""
        with self.log_path.open("rb") as log:
            log.seek(self.log_start_bytes)
            return log.read().decode(errors="replace")

    def wait_logged(self, text: str, deadline_s: float = DEADLINE_S) -> None:
        """Waits until `text` is in its log. Raises AssertionError at the deadline.

        A member writes its log from a thread, so a line can appear after the answer that it belongs to.
        """
        wait_until(
            lambda: text in self.log_text(),
            f"{text!r} in {self.log_path.name}",
            deadline_s=deadline_s,
            seen=lambda: (self.exit_code, self.log_text()[-LOG_TAIL_BYTES:]),
        )

    def resident_bytes(self) -> int:
        """Resident memory, from /proc."""
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith("VmRSS:"):
                return int(line.split()[1]) * 1024
        raise AssertionError(f"process {self.pid} has no VmRSS")

    def open_files_count(self) -> int:
        """Open file descriptors, from /proc."""
        return len(os.listdir(f"/proc/{self.pid}/fd"))


def run_raftkv(
    *arguments: str,
    environment: Mapping[str, str] | None = None,
    standard_input: bytes = b"",
    deadline_s: float = 60.0,
    is_forked: bool = True,
) -> subprocess.CompletedProcess[bytes]:
    """Runs the command line until it exits. A test of start-up or signals gets a new interpreter by `is_forked=False`.

    Raises subprocess.TimeoutExpired. The deadline only catches a hang: two nested commands take 20 s on a busy machine.
    """
    words, variables = [*RAFTKV, *arguments], raftkv_environment(environment)
    fits_into_pipe = len(standard_input) <= select.PIPE_BUF
    if is_forked and fits_into_pipe and (server := _fork_server_for(words, variables, is_forked)):
        return _run_forked(server, words, variables, standard_input, deadline_s)
    return subprocess.run(
        words, input=standard_input, capture_output=True, env=variables, timeout=deadline_s, check=False
    )


def _run_forked(
    server: ForkServer, words: Sequence[str], environment: Mapping[str, str], standard_input: bytes, deadline_s: float
) -> subprocess.CompletedProcess[bytes]:
    """Like subprocess.run, it reads until the command's own children have closed the pipes, too."""
    with ExitStack() as stack:
        stdin, feed, output, stdout, errors, stderr = (
            stack.enter_context(open(end, mode, buffering=0))
            for _ in range(3)
            for end, mode in zip(os.pipe(), ("rb", "wb"), strict=True)
        )
        with feed, stdin, stdout, stderr:
            feed.write(standard_input)
            child = server.start(words, environment, os.getcwd(), [end.fileno() for end in (stdin, stdout, stderr)])
        stack.callback(child.wait, DEADLINE_S)
        stack.callback(child.send_signal, signal.SIGKILL)
        ends_at = time.monotonic() + deadline_s
        printed, logged = bytearray(), bytearray()
        selector = stack.enter_context(selectors.DefaultSelector())
        selector.register(output, selectors.EVENT_READ, printed)
        selector.register(errors, selectors.EVENT_READ, logged)
        while selector.get_map():
            if (left_s := ends_at - time.monotonic()) <= 0:
                raise subprocess.TimeoutExpired(words, deadline_s, bytes(printed), bytes(logged))
            for key, _ in selector.select(left_s):
                if data := os.read(key.fd, 65_536):
                    key.data.extend(data)
                else:
                    selector.unregister(key.fd)
        return subprocess.CompletedProcess(words, child.wait(ends_at - time.monotonic()), bytes(printed), bytes(logged))


def log_tail(path: Path) -> str:
    """The end of a log, for a failure report."""
    if not path.exists():
        return "(no log)"
    with path.open("rb") as log:
        size_bytes = log.seek(0, os.SEEK_END)
        log.seek(max(0, size_bytes - LOG_TAIL_BYTES))
        return log.read().decode(errors="replace")


def _start(
    arguments: Sequence[str], environment: Mapping[str, str], directory: Path, streams: Sequence[int], is_forked: bool
) -> subprocess.Popen[bytes] | ForkedProcess:
    words, namespace_path = arguments, OWN_NAMESPACE
    if arguments[0] == "nsenter" and arguments[1].startswith("--net="):
        words, namespace_path = arguments[2:], arguments[1].removeprefix("--net=")
    if server := _fork_server_for(words, environment, is_forked):
        return server.start(words, environment, str(directory.absolute()), streams, namespace_path)
    stdin, stdout, stderr = streams
    return subprocess.Popen(
        [*_die_with_parent(), *arguments],
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        env=environment,
        cwd=directory,
        start_new_session=True,  # Ctrl-C goes to the test run, which stops its children itself
    )


def _fork_server_for(words: Sequence[str], environment: Mapping[str, str], is_forked: bool) -> ForkServer | None:
    """The server that can start this command line; None if it needs a new process."""
    if sys.platform != "linux" or threading.current_thread() is not threading.main_thread():
        return None
    if tuple(words[:4]) == (*RAFTKV, "serve"):
        server = _fork_server(IMPORTED_BY_MEMBERS, os.getpid())
    elif tuple(words[:3]) == TEST_BUILD:
        server = _fork_server(IMPORTED_BY_TEST_BUILD, os.getpid())
    elif tuple(words[:3]) == RAFTKV and is_forked:
        server = _fork_server(IMPORTED_BY_COMMANDS, os.getpid())
    else:
        return None
    return server if server.can_start(environment) else None


@cache
def _fork_server(modules: Sequence[str], _pid: int) -> ForkServer:
    """The pid is part of the key, because a forked caller must not share its parent's connection."""
    return ForkServer(modules, raftkv_environment())


def _die_with_parent() -> tuple[str, ...]:
    setpriv = shutil.which("setpriv")
    return (setpriv, "--pdeathsig", "KILL") if setpriv is not None else ()
