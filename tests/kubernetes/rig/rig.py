"""Starts and stops the rig, and runs commands where kubectl, helm, the Services and their names work."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftkv_jepsen.machines.process import Process, log_tail, raftkv_environment
from tests.kubernetes.control_plane import PREFIX, install
from tests.kubernetes.rig.images import write_images
from tests.support.replay import PROJECT
from tests.support.waiting import wait_until

HERE = Path(__file__).parent
RUNTIME = PROJECT / ".venv/container-runtime"
"""tools/install_packages.sh unpacks containerd, runc and the network plugins there, without installing them."""
NODES = ("n0", "n1", "n2")
SYSTEM_NODE = "n2"
"""No test harms it, so members and dispatchers can run there. The lab reaches the Services through it."""
HIERARCHIES = ("cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "systemd")
PROGRAMS = ("debootstrap", "gcc", "git", "ip", "nft", "nsenter", "openssl", "unshare", "micromamba")
NAMESPACES = ("--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc")
MEMORY_BYTES_MIN = 8 * 2**30
READY_S = 300
COMMAND_S = 240


def _own_cgroups():
    """The folder of this process in each hierarchy of cgroup v1 that has a single controller."""
    rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    paths = {names.removeprefix("name="): path for _, names, path in rows}
    return {name: Path(f"/sys/fs/cgroup/{name}{paths[name]}") for name in HIERARCHIES if name in paths}


def _why_impossible():
    if sys.platform != "linux" or os.geteuid():
        return "root on Linux"
    cgroups = _own_cgroups()
    if lacking := [name for name in HIERARCHIES if name not in cgroups or not os.access(cgroups[name], os.W_OK)]:
        return f"cgroup v1, with a writable hierarchy for each of: {', '.join(lacking)}"
    if lacking := [program for program in PROGRAMS if not shutil.which(program)]:
        return ", ".join(lacking)
    if not (RUNTIME / "usr/bin/containerd").exists():
        return "the containerd that `tools/install_packages.sh kubernetes` unpacks"
    if os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") < MEMORY_BYTES_MIN:
        return f"{MEMORY_BYTES_MIN >> 30} GiB of memory"
    if refusal := subprocess.run(["unshare", "--cgroup", *NAMESPACES, "true"], capture_output=True, text=True).stderr:
        return f"namespaces: {refusal.strip()}"
    return ""


class Rig:
    def __init__(self, state, pid):
        self.state = state
        self._pid = pid
        self.variables = {
            "KUBECONFIG": str(state / "kubeconfig"),
            "HOME": str(state),
            "PATH": os.pathsep.join([str(PREFIX / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]]),
        }
        with_dns = f'mount --bind {state}/resolv.conf /etc/resolv.conf; exec "$@"'
        self.prefix = ("nsenter", f"--net=/proc/{pid}/ns/net", "unshare", "--mount", "sh", "-ec", with_dns, "-")
        """These words run a command in the lab's network. It keeps their pid, so it can be signalled."""

    def ask(self, *words, given="", variables=None, folder=PROJECT):
        """Runs a command, and returns the finished process."""
        environment = raftkv_environment(self.variables | (variables or {}))
        options = {"capture_output": True, "text": True, "timeout": COMMAND_S}
        return subprocess.run([*self.prefix, *words], input=given, env=environment, cwd=folder, **options)

    def run(self, *words, **options):
        """What a command prints. It must succeed."""
        done = self.ask(*words, **options)
        assert done.returncode == 0, f"{' '.join(map(str, words))}:\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def cause(self, *words):
        """Runs a command of lab.sh, such as `power-off n1`."""
        enter = ("nsenter", f"--target={self._pid}", "--net", "--mount", "--pid")
        command = [*enter, "bash", HERE / "lab.sh", *words]
        subprocess.run(command, env=_lab_variables(self.state), check=True, timeout=COMMAND_S)

    @contextmanager
    def only_on_system_node(self):
        """Pods that are scheduled inside this block run on SYSTEM_NODE."""
        others = [node for node in NODES if node != SYSTEM_NODE]
        self.run("kubectl", "uncordon", SYSTEM_NODE)
        self.run("kubectl", "cordon", *others)
        try:
            yield
        finally:
            self.run("kubectl", "cordon", SYSTEM_NODE)
            self.run("kubectl", "uncordon", *others)


def _lab_variables(state):
    programs = (PREFIX / "bin", RUNTIME / "usr/bin", RUNTIME / "usr/sbin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
    return {
        "PATH": os.pathsep.join(map(str, programs)),
        "HOME": str(state),
        "KUBECONFIG": str(state / "kubeconfig"),
        "STATE": str(state),
        "CNI": str(RUNTIME / "usr/lib/cni"),
        "NODES": " ".join(NODES),
        "SYSTEM_NODE": SYSTEM_NODE,
        "PYTHON": sys.executable,
    }


def _remove_cgroups(folders):
    def are_removed():
        words = ["-depth", "-type", "d", "-delete"]
        return not any(
            each.exists() and subprocess.run(["find", each, *words], capture_output=True).returncode for each in folders
        )

    wait_until(are_removed, "the processes of the rig to exit", deadline_s=60, interval_s=0.2)


@contextmanager
def running_rig(state):
    """Yields a Rig whose files are in the empty folder `state`. Skips if this machine cannot run it."""
    if lacking := _why_impossible():
        pytest.skip(f"real kubelets need {lacking}")
    install()
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, state)  # Each node has unpacked the images.
        write_images(state / "images.tar")
        # These cgroups are children of the caller's, so its limits still hold.
        cgroups = {name: own / f"raftkv-rig-{os.getpid()}" for name, own in _own_cgroups().items()}
        (state / "cgroups").write_text("".join(f"{name} {folder}\n" for name, folder in cgroups.items()))
        (state / "resolv.conf").write_text("nameserver 10.200.0.1\nsearch cluster.local\noptions ndots:5\n")
        stack.callback(_remove_cgroups, cgroups.values())
        words = ["unshare", *NAMESPACES, "bash", str(HERE / "lab.sh"), "run"]
        lab = Process(words, state / "lab.log", environment=_lab_variables(state))
        stack.callback(lab.kill)

        def logs():
            return "\n".join(log_tail(path) for path in [state / "lab.log", *state.glob("*/node.log")])

        def is_ready():
            assert lab.exit_code is None, logs()
            return (state / "ready").exists()

        wait_until(is_ready, "the nodes", deadline_s=READY_S, interval_s=0.5, seen=logs)
        yield Rig(state, int(Path(f"/proc/{lab.pid}/task/{lab.pid}/children").read_text()))
