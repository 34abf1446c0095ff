"""A version of raftkv that members, clients and the command line can run."""

import subprocess
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from raftkv_jepsen.machines.process import raftkv_environment

DEADLINE_S = 60.0


@dataclass(frozen=True)
class Version:
    """An interpreter with the raftkv that it imports."""

    packages: Path
    """Where its dependencies are installed."""
    python: str
    raftkv: tuple[str, ...]
    variables: dict[str, str] = field(default_factory=dict)

    @cached_property
    def release(self):
        """Its number, such as 0.3.0."""
        return self.run(self.python, "-P", "-c", "import raftkv; print(raftkv.__version__)").strip()

    def environment(self, **more):
        return raftkv_environment({**self.variables, **more})

    def run(self, *words, **variables):
        """The output of a program. Raises AssertionError when it fails."""
        environment = self.environment(**variables)
        done = subprocess.run(
            words,
            env=environment,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
            stdin=subprocess.DEVNULL,
        )
        assert done.returncode == 0, f"{words} ended with {done.returncode}:\n{done.stderr}"
        return done.stdout

    def launch(self, node):
        """Starts a member on the data that it has, and does not wait for it."""
        node.program = self.raftkv
        node.environment.pop("PYTHONPATH", None)
        node.environment.update(self.variables)
        return node.start()

    def start(self, *nodes):
        """Starts members, and waits until they are ready."""
        for node in nodes:
            self.launch(node)
        for node in nodes:
            node.wait_ready(DEADLINE_S)
            assert self.is_run_by(node), f"{node.name} runs another version"

    def replace(self, node):
        """Stops a member with SIGTERM and starts this version of it."""
        assert node.terminate(DEADLINE_S) == 0
        self.start(node)

    def is_run_by(self, node):
        """Whether the member's process has loaded LMDB from this version's environment."""
        maps = Path(f"/proc/{node.daemon.pid}/maps").read_text()
        folders = {line.split(maxsplit=5)[5].partition("/lmdb/")[0] for line in maps.splitlines() if "/lmdb/" in line}
        return folders == {str(self.packages)}
