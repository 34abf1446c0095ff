"""Kubernetes without nodes: its API server and controllers on loopback, with raftkv as their etcd, and a kubectl that
knows only this server.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path

import trustme

from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import Process, log_tail
from tests.etcd_clients.environments import missing
from tests.support.waiting import wait_until

VERSION = "1.34.3"
PACKAGES = {f"kubernetes-{part}": VERSION for part in ("server", "node", "client")} | {
    "kubernetes-helm": "4",
    "etcd": "3",
}
PREFIX = Path(__file__).resolve().parents[2] / ".venv" / "kubernetes"
KUBECTL = PREFIX / "bin" / "kubectl"
HELM = PREFIX / "bin" / "helm"
INSTALL_SECONDS_MAX = 200.0
READY_SECONDS_MAX = 120.0
KUBECTL_SECONDS_MAX = 90.0

FLAGS = {
    "bind-address": "127.0.0.1",
    "advertise-address": "127.0.0.1",
    "endpoint-reconciler-type": "none",  # no service may have an endpoint on loopback
    "service-cluster-ip-range": "10.96.0.0/16",
    "service-account-issuer": "https://kubernetes.default.svc",
    "authorization-mode": "RBAC",
    "disable-admission-plugins": "ServiceAccount",  # pods would wait for a controller to make the accounts
    "etcd-compaction-interval": "5s",
    "event-ttl": "10s",
}


def install() -> None:
    """Installs the programs once. Skips, or on CI fails, when that is not possible."""
    if not all(
        list((PREFIX / "conda-meta").glob(f"{package}-{version}*.json")) for package, version in PACKAGES.items()
    ):
        if shutil.which("micromamba") is None:
            missing("Kubernetes is installed with micromamba, which is not here")
        shutil.rmtree(PREFIX, ignore_errors=True)
        command = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(PREFIX), "--channel", "conda-forge"]
        wanted = [f"{package}={version}" for package, version in PACKAGES.items()]
        try:
            subprocess.run([*command, *wanted], check=True, capture_output=True, timeout=INSTALL_SECONDS_MAX)
        except subprocess.SubprocessError as error:
            output = getattr(error, "stderr", None) or b""
            missing(f"Kubernetes cannot be installed (no network?): {error}\n{output.decode(errors='replace')[-500:]}")


def custom_resource(group: str, kind: str) -> str:
    """A definition that takes every spec."""
    anything = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"spec": anything}}}
    plural = f"{kind.lower()}s"
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"plural": plural, "kind": kind},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }
    return json.dumps(definition)


class ControlPlane:
    """One API server, and its controller manager once a test starts it."""

    def __init__(self, folder: Path, etcd_endpoints: str) -> None:
        self._folder = folder
        self._ports = PortReservations()
        self._processes: dict[str, Process] = {}
        port = self._ports.take()
        authority = trustme.CA()
        certificate = authority.issue_cert("127.0.0.1")
        authority.cert_pem.write_to_path(str(folder / "ca.pem"))
        certificate.private_key_and_cert_chain_pem.write_to_path(str(folder / "server.pem"))
        certificate.private_key_pem.write_to_path(str(folder / "key.pem"))
        (folder / "tokens.csv").write_text("secret,admin,admin,system:masters\n")
        self._flags = {
            **FLAGS,
            "etcd-servers": ",".join(f"http://{endpoint}" for endpoint in etcd_endpoints.split(",")),
            "secure-port": str(port),
            "tls-cert-file": str(folder / "server.pem"),
            "tls-private-key-file": str(folder / "key.pem"),
            "service-account-key-file": str(folder / "key.pem"),
            "service-account-signing-key-file": str(folder / "key.pem"),
            "token-auth-file": str(folder / "tokens.csv"),
        }
        here = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(folder / "ca.pem")}
        self._kubeconfig = folder / "kubeconfig"
        self._kubeconfig.write_text(
            json.dumps(  # JSON is YAML
                {
                    "clusters": [{"name": "here", "cluster": here}],
                    "users": [{"name": "admin", "user": {"token": "secret"}}],
                    "contexts": [{"name": "here", "context": {"cluster": "here", "user": "admin"}}],
                    "current-context": "here",
                }
            )
        )
        path = f"{KUBECTL.parent}:{os.environ['PATH']}"
        self.environment = {"PATH": path, "HOME": str(folder), "KUBECONFIG": str(self._kubeconfig)}

    def start(self) -> None:
        """The API server; returns when it is ready."""
        self._run("kube-apiserver", self._flags)
        wait_until(
            lambda: self.ask("get", "--raw", "/readyz").returncode == 0,
            "the API server to be ready",
            deadline_s=READY_SECONDS_MAX,
            interval_s=0.5,
            seen=self.report,
        )

    def restart(self) -> None:
        self._processes["kube-apiserver"].kill()
        self.start()

    def start_controllers(self, *names: str, more: dict[str, str] | None = None) -> None:
        flags = {
            **(more or {}),
            "kubeconfig": str(self._kubeconfig),
            "controllers": ",".join(names),
            "secure-port": "0",
            "flex-volume-plugin-dir": str(self._folder / "plugins"),  # made at the start
        }
        self._run("kube-controller-manager", flags)

    def _run(self, program: str, flags: dict[str, str]) -> None:
        words = [f"--{name}={value}" for name, value in flags.items()]
        command = [str(PREFIX / "bin" / program), *words]
        self._processes[program] = Process(command, self._log(program), environment=self.environment)

    def _log(self, program: str) -> Path:
        return self._folder / f"{program}.log"

    def ask(self, *words: str, given: str = "") -> subprocess.CompletedProcess[str]:
        """Runs kubectl, with `given` as its input."""
        return subprocess.run(
            [KUBECTL, *words],
            input=given,
            capture_output=True,
            text=True,
            env=self.environment,
            timeout=KUBECTL_SECONDS_MAX,
            check=False,
        )

    def kubectl(self, *words: str, given: str = "") -> str:
        """What kubectl prints. It must succeed without a warning."""
        done = self.ask(*words, given=given)
        assert (done.returncode, done.stderr) == (0, ""), f"kubectl {' '.join(words)}:\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def start_kubectl(self, *words: str) -> Process:
        """kubectl in the background, with a log of its own."""
        log_path = self._folder / f"kubectl-{len(list(self._folder.glob('kubectl-*')))}.log"
        return Process([str(KUBECTL), *words], log_path, environment=self.environment)

    def report(self) -> str:
        return "\n".join(f"--- {program}\n{log_tail(self._log(program))}" for program in self._processes)

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
        self._ports.close()
