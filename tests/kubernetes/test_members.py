"""Members that the chart or the kustomize example has installed, on real kubelets: probes, TLS, users and backups.

The certificates are made as the manual says, so they have only the names that it asks for.
"""

import itertools
import json
import re
import shlex
import shutil
from pathlib import Path
from subprocess import CompletedProcess
from typing import Iterator

import pytest

from tests.support.replay import PROJECT
from tests.support.runbook import block
from tests.support.runbook_commands import inline

from .control_plane import custom_resource
from .members import commands, install_with_users, run_script
from .rig.images import RAFTKV
from .rig.rig import NODES, Rig

pytestmark = pytest.mark.integration

CHART = PROJECT / "deploy" / "helm" / "raftkv"
PASSWORD = "with:colon $(RAFTKV_NAME)"
LOG_IN = "RAFTKV_USER=$RAFTKV_JOIN_USER"
TIMEOUT = "--timeout=120s"
NUMBERS = itertools.count()


class Installation:
    """Three members with the NAME raftkv, in a namespace of their own."""

    def __init__(self, rig: Rig, folder: Path) -> None:
        self.namespace = f"members{next(NUMBERS)}"
        self._rig, self._folder = rig, folder

    def kubectl(self, *words: str) -> str:
        return self._rig.run("kubectl", f"--namespace={self.namespace}", *words)

    def in_member(self, script: str, number: int = 0) -> CompletedProcess[str]:
        words = ("exec", f"--namespace={self.namespace}", f"raftkv-{number}", "--", "sh", "-ec", script)
        return self._rig.ask("kubectl", *words)

    def type(self, script: str, number: int = 0) -> str:
        """Returns all that the script prints in a member's pod. It must succeed."""
        done = self.in_member(script, number)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def create_secrets(self, more_names: str = "") -> None:
        """Also creates the namespace, which allows only restricted pods."""
        script = commands("First make a CA").replace("namespace raftkv", f"namespace {self.namespace}")
        script = script.replace(".raftkv.svc", f".{self.namespace}.svc").replace(".svc'", f".svc{more_names}'")
        run_script(self._rig, self._folder, script.replace("openssl rand -hex 16", f"echo {shlex.quote(PASSWORD)}"))
        self.kubectl("label", "namespace", self.namespace, "pod-security.kubernetes.io/enforce=restricted")

    def install_chart(self, settings: str, values: str = "{}") -> str:
        """Returns the command in the chart's notes."""
        options = (f"--namespace={self.namespace}", "--create-namespace", "--wait", TIMEOUT, "--values=-")
        notes = self._rig.run(
            "helm", "install", "raftkv", CHART, *options, f"--set=image={RAFTKV},{settings}", given=values
        )
        (command,) = re.findall(r"^    (kubectl .*)$", notes, re.MULTILINE)
        return str(command)

    def apply_example(self) -> None:
        """With all its patches, and with the rig's image, storage class and size."""
        example = shutil.copytree(PROJECT / "deploy" / "kubernetes", self._folder / "kubernetes") / "example"
        for name, old, new in (
            ("kustomization", "# - {", "- {"),
            ("kustomization", "namespace: raftkv", f"namespace: {self.namespace}"),
            ("kustomization", "newName: [^}]*", "newName: {}, newTag: {}".format(*RAFTKV.split(":"))),
            ("storage", "local-ssd", "disk"),
            ("resources", "requests: .*", "requests: {cpu: 500m, memory: 512Mi}"),
        ):
            path = example / f"{name}.yaml"
            path.write_text(re.sub(old, new, path.read_text()))
        self.kubectl("apply", "--server-side", "-k", str(example))
        self.wait_ready(3)

    def wait_ready(self, count: int) -> None:
        self.kubectl("wait", f"--for=jsonpath={{.status.readyReplicas}}={count}", "statefulset/raftkv", TIMEOUT)

    def back_up(self, job: str) -> None:
        self.kubectl("create", "job", "--from=cronjob/raftkv-backup", job)
        self.kubectl("wait", "--for=condition=Complete", f"job/{job}", TIMEOUT)
        assert re.search(r"/backup/raftkv-\S+\.rkv", self.kubectl("logs", f"job/{job}"))

    def assert_all_answer(self, status_command: str, count: int) -> None:
        rows = run_script(self._rig, self._folder, status_command).splitlines()[1:]
        assert len(rows) == count and all(row.split()[2] in ("leader", "follower", "learner") for row in rows), rows

    def assert_a_member_without_quorum_answers(self, endpoint: str) -> None:
        """Stops the other members."""
        self.kubectl("scale", "statefulset", "raftkv", "--replicas=1")
        self.kubectl("wait", "--for=condition=Ready=False", "pod/raftkv-0", TIMEOUT)
        health = self.in_member("raftkv health")
        assert health.returncode == 1 and health.stdout.startswith(f"{endpoint} not ready"), health
        status = self.in_member("raftkv status --timeout 2 -o json")
        assert status.returncode == 0, status
        assert [row["name"] for row in json.loads(status.stdout) if row["role"] != "unreachable"] == ["raftkv-0"]


@pytest.fixture(scope="module")
def production(rig: Rig) -> Rig:
    """A Kubernetes with what the manual's values and the example expect."""
    rig.run("kubectl", "label", "nodes", *NODES, "disk=ssd")
    rig.run(*inline("Helm", "kubectl create priorityclass ").split())
    rig.run("kubectl", "create", "-f", "-", given=custom_resource("monitoring.coreos.com", "ServiceMonitor"))
    rig.run("kubectl", "wait", "--for=condition=Established", "crd/servicemonitors.monitoring.coreos.com")
    return rig


@pytest.fixture
def here(production: Rig, tmp_path: Path) -> Iterator[Installation]:
    installation = Installation(production, tmp_path)
    yield installation
    installation.kubectl("delete", "namespace", installation.namespace, "--wait=false", "--ignore-not-found")


def test_tls_and_users_as_the_manual_says(rig: Rig, tmp_path: Path) -> None:
    try:
        root = install_with_users(rig, tmp_path)
        assert run_script(rig, tmp_path, commands("From now on")).count(" voter ") == 3
        rig.run("raftkv", "put", "key", "value", variables=root)
        refused = rig.ask("raftkv", "get", "key", variables=root | {"RAFTKV_USER": ""})
        assert refused.returncode != 0 and "--user" in refused.stderr
    finally:
        rig.run("kubectl", "uncordon", *NODES)
        rig.run("kubectl", "delete", "namespace", "raftkv", "--wait=false", "--ignore-not-found")


@pytest.mark.parametrize("tool", ["helm", "helm without client certificates", "kustomize"])
def test_members_pass_probes_join_and_are_backed_up(here: Installation, tool: str) -> None:
    """With TLS and users."""
    here.create_secrets()
    if tool == "kustomize":
        here.apply_example()
        status = f"kubectl exec --namespace {here.namespace} raftkv-0 -- sh -c '{LOG_IN} raftkv status'"
    else:
        settings = f"replicaCount=3,tls.clientCertificates={str(tool == 'helm').lower()}"
        status = here.install_chart(settings, block("Helm", after="For production"))
    here.assert_all_answer(status, 3)
    here.back_up("before-the-user-exists")
    here.type("printenv JOIN_PASSWORD | raftkv user add root; raftkv user grant-role root root")
    assert "warning" not in here.type("raftkv auth enable")
    here.kubectl("scale", "statefulset", "raftkv", "--replicas=4")
    here.wait_ready(4)
    here.assert_all_answer(status, 4)
    assert here.type("raftkv health", 3).startswith(f"raftkv-3.raftkv-peers.{here.namespace}.svc:2379 healthy")
    here.back_up("with-users")
    # The startup probe asks what the liveness probe asks, and only their failure restarts a member that runs.
    restarts = here.kubectl("get", "pods", "-l", "app=raftkv", "-o", "jsonpath={..restartCount}")
    assert restarts.split() == ["0"] * 4


def test_raftkv_in_a_pod_reaches_its_member_whatever_that_advertises(here: Installation) -> None:
    """The certificate also names 127.0.0.1, and the advertised names do not resolve in the cluster."""
    here.create_secrets(more_names=",IP:127.0.0.1,DNS:*.outside.invalid")
    here.install_chart("tls.secretName=raftkv-tls,settings.advertise=$(RAFTKV_NAME).outside.invalid:2379")
    for number in range(3):
        here.type(f"raftkv put key {number}", number)
        assert here.type("raftkv get key --endpoints 127.0.0.1:2379", number) == f"{number}\n"
    here.assert_a_member_without_quorum_answers(f"raftkv-0.raftkv-peers.{here.namespace}.svc:2379")


def test_without_tls_and_with_a_node_for_each_member(here: Installation) -> None:
    """The anti-affinity selects by a label that the backup job has too, and no node is without a member."""
    selector = {"matchLabels": {"app.kubernetes.io/instance": "raftkv"}}
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}
    values = {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}
    status = here.install_chart("backup.enabled=true", json.dumps(values))
    nodes = here.kubectl("get", "pods", "-l", "app=raftkv", "-o", "jsonpath={..spec.nodeName}")
    assert sorted(nodes.split()) == list(NODES)
    here.assert_all_answer(status, 3)
    here.back_up("beside-a-member")
    here.assert_a_member_without_quorum_answers("127.0.0.1:2379")
