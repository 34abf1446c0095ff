"""Machines with a real systemd at the addresses of docs/deployment.md: Debian in systemd-nspawn, each with a network
namespace of its own.

They share one system, which they only read: what they write is gone when they end.
"""

import shutil
import subprocess
import tomllib
from contextlib import contextmanager
from pathlib import Path
from typing import Iterator

from raftkv_jepsen.machines.netns import NamespacesUnavailable, Network
from raftkv_jepsen.machines.process import Process
from tests.etcd_clients.environments import missing
from tests.support.debian import OLDEST_PYTHON, ROOT, SUITE, debian
from tests.support.waiting import wait_until

PROJECT = Path(__file__).resolve().parents[2]
CHECKOUT = ("pyproject.toml", "setup.py", "constraints.txt", "README.md", "LICENSE", "raftkv", "cli", "deploy")
# No machine reaches a package index: pip takes the wheels that were made outside.
PIP = "[global]\nno-index = true\nfind-links = /wheels\ndisable-pip-version-check = true\n"
ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "RAFTKV_ENDPOINTS": "10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379",
}
WHERE = {"on all machines": ("n1", "n2", "n3"), "on each of the others": ("n2", "n3")}
BOOT_SECONDS_MAX = 120.0
COMMAND_SECONDS_MAX = 300.0


def install() -> None:
    """Makes the system and the wheels. Skips, or on CI fails, when that is not possible."""
    lacking = [tool for tool in ("systemd-nspawn", "debootstrap", "ip", "nsenter") if shutil.which(tool) is None]
    if lacking:
        missing(f"systemd runs in systemd-nspawn, and {', '.join(lacking)} is not here")
    if not OLDEST_PYTHON.exists():
        missing(f"the wheels for {SUITE} need its Python: make oldest")
    try:
        debian()
    except subprocess.CalledProcessError as error:
        missing(f"debootstrap failed: {error.stdout.strip()[-300:]}")


def make_wheels(checkout: Path, folder: Path) -> None:
    """Everything that `pip install` in the checkout asks the package index for."""
    build = tomllib.loads((checkout / "pyproject.toml").read_text())["build-system"]["requires"]
    pip = (str(OLDEST_PYTHON), "-m", "pip", "wheel", "--quiet", "--wheel-dir", str(folder))
    run(*pip, *build, "wheel", f"{checkout}[server,table,cert]")
    for own in folder.glob("raftkv-*"):
        own.unlink()


def run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        missing(f"{' '.join(command[:4])} ...: {(done.stdout + done.stderr)[-500:]}")


def copy_checkout(folder: Path) -> None:
    for source in (PROJECT / name for name in CHECKOUT):
        if source.is_dir():
            shutil.copytree(source, folder / source.name, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
        elif source.exists():
            shutil.copy(source, folder)


def child(pid: int) -> int:
    """The process that this one has started last; 0: none."""
    children = Path(f"/proc/{pid}/task/{pid}/children")
    return int((children.read_text().split() or [0])[-1]) if pid else 0


class Hosts(Network):
    """The network of the page: n1 is 10.0.0.1."""

    def address(self, host: str) -> str:
        return "10.0.0." + super().address(host).rpartition(".")[2]


class Machine:
    """One machine, with a checkout in /srv/raftkv and wheels in /wheels."""

    def __init__(self, name: str, network: Hosts, folder: Path, wheels: Path) -> None:
        self.name = name
        self.address = network.address(name)
        self.checkout = folder / "checkout"
        self.opt = folder / "opt"
        self.checkout.mkdir(parents=True)
        copy_checkout(self.checkout)
        self.opt.mkdir()
        self._log = folder / "console"
        (folder / "pip.conf").write_text(PIP)
        binds = (
            f"--bind-ro={folder}/pip.conf:/etc/pip.conf",
            f"--bind-ro={folder}/slice.conf:/etc/systemd/system/raftkv.service.d/slice.conf",
            f"--bind={self.checkout}:/srv/raftkv",
            f"--bind={self.opt}:/opt",
            f"--bind-ro={wheels}:/wheels",
        )
        # No systemd outside has to know of the machines. So they share one tree of control groups, in which each needs
        # a branch of its own.
        (folder / "slice.conf").write_text(f"[Service]\nSlice={folder.name}.slice\n")
        self._command = (
            # What is killed ends with all its processes, which systemd-nspawn would leave behind.
            *("unshare", "--pid", "--mount-proc", "--fork", "--kill-child"),
            *("systemd-nspawn", "--quiet", f"--directory={ROOT}", "--volatile=overlay", f"--machine={folder.name}"),
            *("--register=no", "--keep-unit", "--link-journal=no", (
                f"--network-namespace-path={network.namespace_path(name)}"
            )),
            *binds,
            "--boot",
        )  # fmt: skip
        self._process: Process | None = None
        self._init = 0

    def start(self) -> None:
        self._process = Process(self._command, self._log)

    def wait_booted(self) -> None:
        wait_until(
            self._is_booted, f"{self.name} to boot", deadline_s=BOOT_SECONDS_MAX, interval_s=0.3, seen=self.console
        )

    def _is_booted(self) -> bool:
        assert self._process is not None
        if self._process.exit_code is not None:
            missing(f"systemd-nspawn ends with {self._process.exit_code}: {self.console()[-500:]}")
        self._init = child(child(self._process.pid))
        return bool(self._init) and self.ask("systemctl is-active multi-user.target").returncode == 0

    def console(self) -> str:
        return self._log.read_text(errors="replace")[-3000:]

    def ask(self, script: str, given: str = "") -> subprocess.CompletedProcess[str]:
        """Runs what root types in the checkout."""
        return subprocess.run(
            ["nsenter", f"--target={self._init}", "--all",
             "bash", "-e", "-o", "pipefail", "-c", f"cd /srv/raftkv; {script}"],
            input=given, capture_output=True, text=True, env=ENVIRONMENT, timeout=COMMAND_SECONDS_MAX, check=False,
        )  # fmt: skip

    def run(self, script: str, given: str = "") -> str:
        """What it prints. It must succeed."""
        done = self.ask(script, given)
        assert done.returncode == 0, f"{self.name}: {script}\n{done.stdout}{done.stderr}\n{self.log()}"
        return done.stdout

    def log(self) -> str:
        return self.ask("systemctl status --no-pager --lines=30 raftkv 2>&1 || true").stdout

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()


@contextmanager
def booted(folder: Path, wheels: Path) -> Iterator[dict[str, Machine]]:
    """The machines n1 to n4, on which nothing is installed."""
    try:
        network = Hosts(4)
    except NamespacesUnavailable as error:
        missing(str(error))
    machines = {name: Machine(name, network, folder / f"{folder.name}{name}", wheels) for name in network.hosts}
    try:
        for machine in machines.values():
            machine.start()
        for machine in machines.values():
            machine.wait_booted()
        yield machines
    finally:
        for machine in machines.values():
            machine.close()
        network.close()


def places(comment: str) -> tuple[str, ...]:
    """The machines that the comment of a runbook's line names, or else the first one."""
    return next((names for words, names in WHERE.items() if words in comment), ("n1",))
