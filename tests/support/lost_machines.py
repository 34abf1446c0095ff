"""The lost machines return with their disks after a recovery or a restore, under clients that hold a lock.

The operator has not kept them from starting, and every client still has them as its first endpoints. The platforms'
tests follow their runbook, and call `check_return` when its first member serves.
"""

import json
import shlex
from typing import Callable, Self, Sequence

from raftkv.wire import causes
from tests.support.runbook_shell import Shell

LOCK = "merge"
KEY = "model"
NEW_TTL_SECONDS = 60  # The lock must outlast the joins of the other members on a busy machine.


class Holder:
    """`raftkv lock` in the background. It holds the lock until it loses it, or until `release`."""

    def __init__(self, shell: Shell, options: str) -> None:
        self._shell = shell
        folder = shell.type("mktemp -d").strip()
        self._folder = folder
        announce = f"cd {folder}; echo $RAFTKV_LOCK_KEY:$RAFTKV_LOCK_TOKEN >new; mv new guard"
        work = f"{announce}; while [ -e guard ]; do sleep 0.5; done"
        hold = f"raftkv lock {LOCK} {options} -- sh -c {shlex.quote(work)}; echo $? >{folder}/code"
        shell.type(f"nohup setsid -f sh -c {shlex.quote(hold)} </dev/null >{folder}/log 2>&1")
        shell.wait(lambda: self._read("guard") or self.exit_code(), "a holder of the lock")
        self.guard = self._read("guard")
        assert self.guard, self.log()
        self.token = int(self.guard.rpartition(":")[2])

    def _read(self, file: str) -> str:
        return self._shell.type(f"cat {self._folder}/{file} 2>/dev/null || true").strip()

    def log(self) -> str:
        return self._read("log")

    def exit_code(self) -> str:
        """Empty while it runs."""
        return self._read("code")

    def wait_exit(self, code: int) -> None:
        self._shell.wait(self.exit_code, "the holder to exit")
        assert self.exit_code() == str(code), self.log()

    def release(self) -> None:
        self._shell.type(f"rm -f {self._folder}/guard")

    def close(self) -> None:
        """Also releases the lock."""
        self._shell.ask(f"rm -rf {self._folder}")


class LostMachines:
    """A block around a whole runbook. The clients run in `shell`. `endpoints` begins with the member that is kept."""

    def __init__(self, shell: Shell, endpoints: Sequence[str]) -> None:
        self._shell = shell
        kept, *self._lost = endpoints
        self._at_kept = f"--endpoints {kept}"
        self._at_lost = f"--endpoints {','.join(self._lost)}"
        self._at_all = f"{self._at_lost},{kept}"
        self._holders: list[Holder] = []

    def __enter__(self) -> Self:
        self._shell.type(f"raftkv put {KEY} old {self._at_all}")
        self._holders.append(Holder(self._shell, self._at_all))
        return self

    def check_return(self, start_lost: Callable[[], object]) -> None:
        """Gives the lock to a client of the new cluster, and checks that cluster while the lost members start."""
        shell = self._shell
        (old,) = self._holders
        old.wait_exit(1)
        shell.type(f"raftkv put {KEY} new {self._at_kept}")
        new = Holder(shell, f"--ttl {NEW_TTL_SECONDS} {self._at_all}")
        self._holders.append(new)
        assert new.token > old.token

        start_lost()
        shell.wait(self._stand_by_safely, "the lost members to stand by")
        self._assert_old_cluster_is_silent("--stale")
        assert shell.type(f"raftkv get {KEY} {self._at_all}") == "new\n"
        assert shell.ask(f"raftkv lock {LOCK} --wait 0 --conflict-exit-code 42 {self._at_all} -- true").returncode == 42
        assert shell.ask(f"raftkv put {KEY} old --guard {old.guard} {self._at_all}").returncode == 1
        shell.type(f"raftkv health {self._at_kept}")
        for verb in ("health", "doctor"):
            assert shell.ask(f"raftkv {verb} {self._at_all}").returncode == 1, verb

    def _stand_by_safely(self) -> bool:
        """Whether all lost members stand by. Also before that, only the new cluster may serve."""
        self._assert_new_holder_writes(self._at_kept)
        self._assert_old_cluster_is_silent()
        rows = json.loads(self._shell.ask(f"raftkv status -o json {self._at_lost} 2>/dev/null").stdout)
        return [row["causes"] for row in rows] == [[causes.CLUSTER_REPLACED]] * len(self._lost)

    def _assert_old_cluster_is_silent(self, read_option: str = "") -> None:
        for line in (f"get {KEY} {read_option}", f"lock {LOCK} --wait 0 -- true"):
            done = self._shell.ask(f"raftkv {self._at_lost} --timeout 2 {line}")
            assert done.returncode != 0, done

    def _assert_new_holder_writes(self, endpoints: str) -> None:
        new = self._holders[-1]
        assert not new.exit_code(), new.log()
        self._shell.type(f"raftkv put written 1 --guard {new.guard} {endpoints} --timeout 30")

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        """The lost members have been emptied and have joined by now, and the lock has had the same holder all along."""
        try:
            if error_type is None:
                _, new = self._holders
                self._assert_new_holder_writes(self._at_all)
                for endpoint in self._lost:
                    assert self._shell.type(f"raftkv get {KEY} --endpoints {endpoint}") == "new\n"
                self._shell.type(f"raftkv health {self._at_all}  # until it passes")
                new.release()
                new.wait_exit(0)
        finally:
            for holder in self._holders:
                holder.close()
