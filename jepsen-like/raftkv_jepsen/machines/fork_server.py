"""Starts servers by forking a process that has already imported them: imports take three quarters of a start.

The child is a process of its own that runs the entry point of the command line, with the caller's environment and
files. Settings that Python reads only at its start (PYTHONHASHSEED, LD_PRELOAD, ...) are those of the fork server;
`can_start` checks whether that matters.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import time
import traceback
from typing import Mapping, NoReturn, Sequence

from raftkv.common.queued_output import drain_output

PROGRAM = (sys.executable, "-m", "raftkv_cli")
REQUEST_BYTES_MAX = 1 << 20
PR_SET_PDEATHSIG = 1
SYS_PIDFD_OPEN = 434
IMPORTED_BY_DAEMONS = (
    "raftkv.server.main",
    "raftkv_cli.commands.serve",
    # A member imports these only while it starts, because they need optional packages.
    "lmdb",
    "raftkv.server.protocols.etcd.gateway.gateway",
    "raftkv.server.protocols.etcd.grpc.server",
    "raftkv.server.protocols.etcd.server",
    "raftkv.server.protocols.etcd.services",
)
READ_AT_START = ("LD_", "PYTHON", "MALLOC_", "FAKETIME")


def _open_pidfd(pid: int) -> int:
    """Like os.pidfd_open, which conda's builds of Python lack. Raises OSError."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"pidfd_open of process {pid}")
    return descriptor


class ForkedProcess:
    """A child of the fork server, with the methods of subprocess.Popen that the harness uses."""

    def __init__(self, server: "ForkServer", pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._server = server
        self._descriptor = _open_pidfd(pid)  # readable once the process has exited

    def poll(self) -> int | None:
        """The exit code; None while it runs."""
        if self.returncode is None and self._has_ended(0):
            self.returncode = self._server.reap(self.pid)
            os.close(self._descriptor)
        return self.returncode

    def wait(self, timeout: float) -> int:
        """Raises subprocess.TimeoutExpired."""
        ends_at = time.monotonic() + timeout
        while (code := self.poll()) is None:
            left_s = ends_at - time.monotonic()
            if left_s <= 0:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            self._has_ended(left_s)
        return code

    def _has_ended(self, timeout_s: float) -> bool:
        """Waits for the exit. Not with `select`, which refuses descriptors from 1024 on."""
        poller = select.poll()
        poller.register(self._descriptor, select.POLLIN)
        return bool(poller.poll(timeout_s * 1000))

    def send_signal(self, signal_number: int) -> None:
        """Ignored when the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, signal_number)  # the id is not used again before `poll` has reaped the process


class ForkServer:
    """The caller's side. One request at a time."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._start_environment = _read_at_start(environment)
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "raftkv_jepsen.machines.fork_server", str(theirs.fileno())],
                env={**environment, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)},
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
        atexit.register(self.close)

    def can_start(self, arguments: Sequence[str], environment: Mapping[str, str]) -> bool:
        """Whether a fork does the same as a new interpreter."""
        is_daemon = tuple(arguments[:4]) == (*PROGRAM, "serve")
        return is_daemon and _read_at_start(environment) == self._start_environment

    def start(
        self, arguments: Sequence[str], environment: Mapping[str, str], directory: str, stdout: int, stderr: int
    ) -> ForkedProcess:
        """The arguments are those of a Popen: PROGRAM and its words."""
        request = {"words": arguments[len(PROGRAM) :], "environment": dict(environment), "directory": directory}
        socket.send_fds(self._socket, [json.dumps(request).encode()], [stdout, stderr])
        return ForkedProcess(self, self._answer())

    def reap(self, pid: int) -> int:
        """The exit code of a child that has exited, as Popen gives it."""
        self._socket.send(json.dumps({"reap": pid}).encode())
        return self._answer()

    def close(self) -> None:
        """Stops the server; children that still run are killed with it."""
        self._socket.close()
        self._process.wait()

    def _answer(self) -> int:
        data = self._socket.recv(REQUEST_BYTES_MAX)
        assert data, "the fork server has ended"
        return int(data)


def _read_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}


def die_with_parent() -> None:
    """SIGKILL for this process when its parent exits."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)


def serve(connection: socket.socket) -> None:
    """The server's side, until the caller closes the connection."""
    while True:
        data, descriptors, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 2)
        if not data:
            return
        request = json.loads(data)
        if "reap" in request:
            answer = os.waitstatus_to_exitcode(os.waitpid(request["reap"], 0)[1])
        else:
            answer = os.fork()
            if answer == 0:
                connection.close()
                _become_daemon(request, *descriptors)
            for descriptor in descriptors:
                os.close(descriptor)
        connection.send(str(answer).encode())


def _become_daemon(request: dict[str, object], stdout: int, stderr: int) -> NoReturn:
    """In the child: everything between the fork and the command line's entry point."""
    die_with_parent()
    os.setsid()
    os.chdir(str(request["directory"]))
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    os.closerange(3, max(stdout, stderr) + 1)
    os.environ.clear()
    os.environ.update(request["environment"])  # type: ignore[call-overload]
    sys.argv = ["raftkv", *request["words"]]  # type: ignore[misc]
    code = 1
    try:
        runpy.run_module(PROGRAM[-1], run_name="__main__")
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        drain_output()
        os._exit(code)


def main() -> None:
    """Imports what a daemon imports, then forks on request."""
    for name in IMPORTED_BY_DAEMONS:
        importlib.import_module(name)
    die_with_parent()
    gc.collect()
    gc.freeze()  # so that a child's first collection does not copy every page
    serve(socket.socket(fileno=int(sys.argv[1])))


if __name__ == "__main__":
    main()
