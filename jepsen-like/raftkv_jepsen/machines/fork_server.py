"""Starts members and commands by forking a process that has already imported them: imports take most of a start.

The child runs `python -m MODULE` with the caller's environment, files and network namespace, and exits as any
interpreter does. Variables that are read only at the start (PYTHONHASHSEED, LD_PRELOAD, ...) are those of the fork
server; `can_start` checks whether that matters. So are the child's `cmdline` and `environ` in /proc.
"""

import atexit
import ctypes
import gc
import importlib
import io
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from typing import Any, Mapping, Sequence

REQUEST_BYTES_MAX = 1 << 20
PR_SET_PDEATHSIG = 1
SYS_PIDFD_OPEN = 434
CLONE_NEWNET = 0x40000000
OWN_NAMESPACE = "/proc/thread-self/ns/net"
READ_AT_START = (
    *("LD_", "PYTHON", "MALLOC_", "FAKETIME", "LANG", "LC_", "TZ"),
    # The client reads these when it is imported.
    *("RAFTKV_LOCK_KEY", "RAFTKV_SEMAPHORE_KEY", "RAFTKV_ELECTION_KEY"),
)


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
        self._lock = threading.Lock()  # One thread may send a signal while another one reaps the process.

    def poll(self) -> int | None:
        """The exit code; None while it runs."""
        with self._lock:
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
        with self._lock:
            if self.returncode is None and not self._has_ended(0):
                os.kill(self.pid, signal_number)  # the id is not used again before `poll` has reaped the process


class ForkServer:
    """The caller's side of a server that has imported `modules`. It is killed when the calling thread exits."""

    def __init__(self, modules: Sequence[str], environment: Mapping[str, str]) -> None:
        self._start_environment = _read_at_start(environment)
        self._lock = threading.Lock()
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(theirs.fileno()), *modules],
                env={**environment, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)},
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
        atexit.register(self.close)

    def can_start(self, environment: Mapping[str, str]) -> bool:
        """Whether a fork does the same as a new interpreter."""
        return _read_at_start(environment) == self._start_environment

    def start(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        directory: str,
        streams: Sequence[int],
        namespace_path: str = OWN_NAMESPACE,
    ) -> ForkedProcess:
        """`arguments` begin with `python -m MODULE`. `streams` are the descriptors of stdin, stdout and stderr."""
        request = {
            "arguments": [os.fsdecode(word) for word in arguments],
            "environment": {name: os.fsdecode(value) for name, value in environment.items()},
            "directory": directory,
        }
        with open(namespace_path, "rb", buffering=0) as namespace:
            return ForkedProcess(self, self._ask(request, [*streams, namespace.fileno()]))

    def reap(self, pid: int) -> int:
        """The exit code of a child that has exited, as Popen gives it."""
        return self._ask({"reap": pid})

    def close(self) -> None:
        """Stops the server; children that still run are killed with it."""
        self._socket.close()
        self._process.wait()

    def _ask(self, request: Mapping[str, object], descriptors: Sequence[int] = ()) -> int:
        with self._lock:
            socket.send_fds(self._socket, [json.dumps(request).encode()], descriptors)
            data = self._socket.recv(REQUEST_BYTES_MAX)
        assert data, "the fork server has ended"
        return int(data)


def _read_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}


def die_with_parent() -> None:
    """SIGKILL for this process when its parent exits."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)


def set_namespace(descriptor: int) -> None:
    """Moves the calling thread into a network namespace. Raises OSError."""
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "setns failed")


def _serve(connection: socket.socket) -> list[str]:
    """Forks on request, and exits when the caller closes the connection. Only a child returns, with its arguments."""
    while True:
        data, descriptors, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 4)
        if not data:
            sys.exit()
        request = json.loads(data)
        if "reap" in request:
            connection.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(request["reap"], 0)[1]))
        elif os.fork() == 0:
            try:
                _prepare_child(request, descriptors)
            finally:
                # The child answers, so that its process group exists before the caller can signal it.
                connection.send(b"%d" % os.getpid())
            return list(request["arguments"])
        for descriptor in descriptors:
            os.close(descriptor)


def _prepare_child(request: Mapping[str, Any], descriptors: Sequence[int]) -> None:
    *streams, namespace = descriptors
    die_with_parent()
    os.setsid()
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.dup2(streams[number], number)
        # Python's old object remembers whether the server's file was seekable.
        old = getattr(sys, name)
        file = io.FileIO(number, "w" if number else "r", closefd=False)
        buffer: Any = file if number else io.BufferedReader(file)
        new = io.TextIOWrapper(buffer, old.encoding, old.errors, newline="\n", write_through=True)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)
    if not os.path.samestat(os.fstat(namespace), os.stat(OWN_NAMESPACE)):  # only root may call setns
        set_namespace(namespace)
    for descriptor in descriptors:
        os.close(descriptor)
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])


def main() -> None:
    """The arguments are the descriptor of the connection, and the modules to import."""
    die_with_parent()
    for name in sys.argv[2:]:
        importlib.import_module(name)
    gc.collect()
    gc.freeze()  # so that a child's first collection does not copy every page
    with socket.socket(fileno=int(sys.argv[1])) as connection:
        sys.orig_argv = _serve(connection)
    _, _, module, *words = sys.orig_argv
    sys.argv = [module, *words]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
