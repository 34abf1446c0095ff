"""A running `raftkv dev`, as a test sees it."""

import re
import signal
from pathlib import Path

import raftkv
from tests.contract.support import Process, wait_until

READY_DEADLINE_S = 65.0  # `raftkv dev` gives up by itself after 60 s, and says why
END_DEADLINE_S = 15.0
MEMBER_LINE = re.compile(r"^(n\d+) pid=(\d+) client=(\S+) peer=(\S+)$", re.MULTILINE)


class Dev:
    """A running `raftkv dev`."""

    def __init__(self, process: Process, output: Path) -> None:
        self.process = process
        self._output = output

    def output(self) -> str:
        return self._output.read_text()

    def wait_ready(self) -> "Dev":
        def ready() -> bool:
            assert self.process.exit_code is None, self.process.log_text()
            return self.output().splitlines()[-1:] == ["ready"]

        wait_until(ready, "raftkv dev to be ready", deadline_s=READY_DEADLINE_S, seen=self.output)
        return self

    @property
    def members(self) -> list[tuple[str, int, str, str]]:
        """(name, pid, client, peer) as it printed them."""
        return [(name, int(pid), client, peer) for name, pid, client, peer in MEMBER_LINE.findall(self.output())]

    @property
    def endpoints(self) -> str:
        return ",".join(client for _, _, client, _ in self.members)

    def put(self, key: str, value: str) -> None:
        with raftkv.Client(self.endpoints, timeout=20) as kv:
            kv.put(key, value)

    def get(self, key: str) -> bytes | None:
        with raftkv.Client(self.endpoints, timeout=20) as kv:
            return kv.get(key)

    def end(self, number: int = signal.SIGINT) -> int:
        """Ends it and checks that no member is left."""
        pids = [pid for _, pid, _, _ in self.members]
        self.process.send(number)
        code = self.process.wait_exit(END_DEADLINE_S)
        assert not [pid for pid in pids if is_raftkv(pid)], "a member was left behind"
        return code


def is_raftkv(pid: int) -> bool:
    """Whether the process runs and is a daemon of ours (a pid may have been reused)."""
    try:
        return b"raftkv_cli" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return False
