"""The runbooks for Kubernetes, word for word from the pages, on real kubelets.

In the order of this file, on one cluster.
"""

import json
import re
import shlex
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Iterator

import pytest

from tests.support.lost_machines import LostMachines
from tests.support.replay import PROJECT
from tests.support.runbook import block
from tests.support.runbook_commands import KubernetesRunbook
from tests.support.runbook_shell import Shell
from tests.support.waiting import wait_until

from .rig.images import RAFTKV
from .rig.rig import NODES, SYSTEM_NODE, Rig

MEMBERS = ("raftkv-0", "raftkv-1", "raftkv-2")
CLIENT = "client"
NAMESPACE = "raftkv"
WAIT_SECONDS = 120.0
PHASE_S_MAX = 900  # the first test may have to build the images, and a restore starts most members twice


class Terminal:
    """Where the commands are typed: in a checkout, with kubectl and the folder of the backup."""

    def __init__(self, rig: Rig, checkout: Path) -> None:
        self._rig = rig
        self.checkout = checkout

    def ask(self, line: str) -> subprocess.CompletedProcess[str]:
        return self._rig.ask("bash", "-e", "-o", "pipefail", "-c", line, folder=self.checkout)

    def type(self, line: str) -> str:
        done = self.ask(line)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}\n{self.logs()}"
        return done.stdout

    def logs(self) -> str:
        return self.ask("kubectl get pods,pvc -o wide; kubectl logs -l app=raftkv --prefix --tail=20 2>&1").stdout

    def client_shell(self) -> Shell:
        """A shell in the pods' network that outlives the members."""
        return Shell(lambda script: self.ask(f"kubectl exec {CLIENT} -- sh -ec {shlex.quote(script)}"), self.logs)

    @contextmanager
    def without_kubelets(self) -> Iterator[None]:
        """As on nodes that are cut off: the members keep running, whatever happens to their pods."""
        with ExitStack() as stack:
            for node in NODES:
                if node != SYSTEM_NODE:
                    self._rig.cause("stop-kubelet", node)
                    stack.callback(self._rig.cause, "start-kubelet", node)
            yield

    def wait_ready(self, *names: str) -> None:
        columns = """{.metadata.name}={.status.conditions[?(@.type=="Ready")].status}"""
        ready = f"kubectl get pods -l app=raftkv -o 'jsonpath={{range .items[*]}}{columns} {{end}}'"
        wait_until(
            lambda: set(self.type(ready).split()) == {f"{name}=True" for name in names},
            f"{names} to be ready",
            deadline_s=WAIT_SECONDS,
            interval_s=0.5,
            seen=self.logs,
        )

    def wait_voters(self, *names: str) -> None:
        listed = in_pod("raftkv member list")
        wait_until(
            lambda: {line.split()[0] for line in self.type(listed).splitlines() if " voter" in line} == set(names),
            f"{names} to vote",
            deadline_s=WAIT_SECONDS,
            interval_s=0.5,
            seen=lambda: self.type(listed),
        )


@pytest.fixture(scope="module")
def terminal(rig: Rig, tmp_path_factory: pytest.TempPathFactory) -> Terminal:
    """A checkout in which the cluster was started as the page says. Only the client runs on the system node."""
    terminal = Terminal(rig, tmp_path_factory.mktemp("checkout"))
    (terminal.checkout / "deploy").symlink_to(PROJECT / "deploy")
    terminal.type(f"kubectl create namespace {NAMESPACE}")
    terminal.type(KubernetesRunbook().choose_namespace)
    terminal.type(f"kubectl wait --for=create serviceaccount/default --timeout={WAIT_SECONDS:.0f}s")
    overrides = shlex.quote(json.dumps({"spec": {"enableServiceLinks": False}}))
    with rig.only_on_system_node():
        terminal.type(f"kubectl run {CLIENT} --image={RAFTKV} --overrides={overrides} --command -- sleep infinity")
        terminal.type(f"kubectl wait --for=condition=Ready pod/{CLIENT} --timeout={WAIT_SECONDS:.0f}s")
    terminal.type(KubernetesRunbook().start)
    terminal.wait_ready(*MEMBERS)
    return terminal


def in_pod(command: str) -> str:
    """`raftkv ...` in a pod, as the page says."""
    return f"{KubernetesRunbook().in_member} {command}"


def test_back_up_and_restore(terminal: Terminal) -> None:
    terminal.type(in_pod("raftkv put saved 1"))
    terminal.type(in_pod("raftkv snapshot save - >backup.rkv"))
    terminal.type(in_pod("raftkv put saved wrong"))
    restore(terminal, KubernetesRunbook().restore)
    for name in MEMBERS:
        assert terminal.type(in_pod(f"raftkv get saved --endpoints {name}.raftkv-peers.{NAMESPACE}.svc:2379")) == "1\n"


def restore(terminal: Terminal, lines: list[str]) -> None:
    """Types the lines. The second and the third member return before their claims are deleted."""
    *rewrite_first, delete, start_first, start_all = lines
    delete_repair, delete_claims = delete.split(" && ")
    keep_out = [KubernetesRunbook().keep_out.replace(MEMBERS[1], name) for name in MEMBERS[1:]]
    endpoints = [f"{name}.raftkv-peers.{NAMESPACE}.svc:2379" for name in MEMBERS]
    with LostMachines(terminal.client_shell(), endpoints) as clients:
        for line in (*rewrite_first, delete_repair, start_first):
            terminal.type(line)
        clients.check_return(lambda: terminal.type(start_all))
        # The pods of a lost node do not end by themselves.
        with terminal.without_kubelets():
            terminal.type(start_first.partition(" && ")[0])
            for line in keep_out:
                terminal.type(line)
            terminal.type(delete_claims)
        for line in (start_first, start_all):
            terminal.type(line)
        terminal.wait_ready(*MEMBERS)
        terminal.wait_voters(*MEMBERS)


def test_replace_a_member(terminal: Terminal) -> None:
    *delete, let_in = KubernetesRunbook().replace
    for line in delete:
        terminal.type(line)
    terminal.type(in_pod(let_in))
    terminal.wait_ready(*MEMBERS)
    terminal.wait_voters(*MEMBERS)


def test_recover_a_lost_quorum(terminal: Terminal) -> None:
    """As for a backup, with another command in the second step."""
    terminal.type(in_pod("raftkv put last 1"))
    recover = KubernetesRunbook().recover
    stop, repair, _, command, *others = KubernetesRunbook().restore
    recover = re.sub("(?<= -- ).*", recover, command).replace("kubectl exec", KubernetesRunbook().exec_with_input)
    restore(terminal, [stop, repair, f"echo raftkv-0 | {recover}", *others])
    assert terminal.type(in_pod("raftkv get last")) == "1\n"


def test_grow_and_shrink(terminal: Terminal) -> None:
    grow = KubernetesRunbook().grow
    terminal.type(grow)
    terminal.wait_ready(*MEMBERS, "raftkv-3", "raftkv-4")
    terminal.wait_voters(*MEMBERS, "raftkv-3", "raftkv-4")
    for count in (4, 3):
        terminal.type(in_pod(f"raftkv member remove raftkv-{count}"))
        terminal.type(grow.replace("5", str(count)))
    terminal.wait_ready(*MEMBERS)
    terminal.wait_voters(*MEMBERS)


def test_upgrade(terminal: Terminal) -> None:
    """A changed image, and the StatefulSet replaces one pod after the other."""
    terminal.type(f"kubectl set image statefulset raftkv raftkv={RAFTKV}")
    terminal.type(f"kubectl rollout status statefulset raftkv --timeout={WAIT_SECONDS:.0f}s")
    assert terminal.type(in_pod("raftkv get last")) == "1\n"


def test_hourly_backups(terminal: Terminal) -> None:
    terminal.type("kubectl apply -f deploy/kubernetes/backup/cronjob.yaml")
    terminal.type("kubectl create job --from=cronjob/raftkv-backup now")
    terminal.type("kubectl wait --for=condition=Complete job/now --timeout=60s")
    (terminal.checkout / "backup.rkv").unlink(missing_ok=True)
    terminal.type(block("Fetch a backup"))
    assert (terminal.checkout / "backup.rkv").exists() and not (terminal.checkout / "backup.new").exists()
