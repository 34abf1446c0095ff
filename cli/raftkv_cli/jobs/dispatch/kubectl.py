"""Requests to the API of Kubernetes, through kubectl.

kubectl brings YAML and every kind of login. Apart from the template, it only carries the API's own JSON, so its version
does not matter. Its option --request-timeout would disable the login inside a cluster.
"""

import http.client
import json
import os
import re
import socket
import subprocess
import tempfile
import threading
import time
from contextlib import closing, contextmanager
from http import HTTPStatus
from typing import Any, Final, Iterator

from raftkv_cli.jobs.dispatch.executor import ExecutorError, output_of

PROXY_START_S: Final = 10.0
"""How long a proxy may take to listen, and for how long it is not started again."""
POLL_S: Final = 0.05
ERROR_BYTES_MAX: Final = 4096
# The shell outlives a dispatcher that is killed, sees the end of its input, and cleans up.
_PROXY: Final = 'folder=$1; shift; kubectl proxy "$@" & read -r _; kill $!; wait; rm -r "$folder"'

Json = dict[str, Any]


class BadRequest(ExecutorError):
    """The answer to a request for the log of a container that the kubelet does not have."""


def kubectl(*words: str, given: str = "") -> Json:
    """The object that kubectl prints. Raises ExecutorError."""
    try:
        output = output_of("kubectl", *words, given=given)
    except ExecutorError as error:
        # The time in a log line would make each repetition of an error a new reason.
        raise ExecutorError(re.sub(r"[EWI]\d{4} [\d:.]+ \d+ \S+\] ", "", str(error))) from None
    try:
        return dict(json.loads(output))
    except (ValueError, TypeError):
        raise ExecutorError(f"there must be exactly one object, but kubectl has printed {output[:100]!r}") from None


def request(verb: str, url: str, body: Json | None = None) -> Json:
    """Gets, creates or deletes. Raises ExecutorError.

    The user's kuberc can add options that --raw refuses, so those are overridden. KUBERC=off would also drop the user's
    policy for credential plugins.
    """
    words = [verb, "--raw", url, "--output=", *(["-f", "-"] if body else [])]
    given = json.dumps(body) if body else ""
    try:
        return kubectl(*words, given=given)
    except ExecutorError as error:
        if "--interactive" not in str(error):
            raise
    return kubectl(*words, "--interactive=false", given=given)  # Older versions lack this option.


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


class Proxy:
    """One `kubectl proxy` carries all streams, because a kubectl for each pod would take tens of megabytes.

    Only this account can reach its socket, and it passes only reads of the paths that match `accepted`.
    """

    def __init__(self, accepted: str) -> None:
        self._accepted = accepted
        self._lock = threading.Lock()
        self._shell: subprocess.Popen[bytes] | None = None
        self._socket = ""
        self._is_broken = True
        self._started_at = -PROXY_START_S

    @contextmanager
    def get(self, url: str, timeout_s: float) -> Iterator[http.client.HTTPResponse]:
        """Yields a successful answer. Any thread can call it. Raises ExecutorError, also for an OSError inside."""
        try:
            with closing(_UnixConnection(self._listening(), timeout_s)) as connection:
                try:
                    connection.request("GET", url)
                except OSError:
                    self._is_broken = True
                    raise
                with connection.getresponse() as answer:
                    self._is_broken |= answer.status == HTTPStatus.UNAUTHORIZED  # It reads the login only at its start.
                    if answer.status != HTTPStatus.OK:
                        kind = BadRequest if answer.status == HTTPStatus.BAD_REQUEST else ExecutorError
                        raise kind(_message_of(answer))
                    yield answer
        except (OSError, http.client.HTTPException) as error:
            raise ExecutorError(getattr(error, "strerror", None) or str(error)) from None

    def _listening(self) -> str:
        """Starts the proxy if necessary, and returns the path of its socket."""
        with self._lock:
            if self._is_broken and time.monotonic() >= self._started_at + PROXY_START_S:
                self.close()
                self._started_at = time.monotonic()
                folder = tempfile.mkdtemp(prefix="raftkv-")
                self._socket = os.path.join(folder, "proxy")
                options = [f"--unix-socket={self._socket}", f"--accept-paths={self._accepted}"]
                self._shell = subprocess.Popen(
                    ["sh", "-c", _PROXY, "-", folder, *options, "--reject-methods=^(POST|PUT|PATCH|DELETE)$"],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                )
                self._is_broken = False
                while not os.path.exists(self._socket) and time.monotonic() < self._started_at + PROXY_START_S:
                    time.sleep(POLL_S)
            if not os.path.exists(self._socket):
                self._is_broken = True
                raise ExecutorError("`kubectl proxy` has not started")
            return self._socket

    def close(self) -> None:
        if self._shell is not None:
            self._shell.communicate()
            self._shell = None


def _message_of(answer: http.client.HTTPResponse) -> str:
    text = answer.read(ERROR_BYTES_MAX).decode(errors="replace")
    try:
        return str(json.loads(text)["message"])
    except (ValueError, LookupError, TypeError):
        return " ".join(text.split()) or answer.reason
