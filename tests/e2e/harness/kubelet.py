"""Runs the pods of a real API server as containers of the tests' Docker engine.

Not a real kubelet, because that one changes settings of the machine's kernel. The API server passes `kubectl exec` and
`kubectl cp` to kubelets, so here a shell function takes both.
"""

import itertools
import json
import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Iterator

from tests.kubernetes.control_plane import ControlPlane

from .engine import Engine

NODE = "here"
CLIENT = "client"
POLL_SECONDS = 0.5
# `kubectl exec POD -- COMMAND` and `kubectl cp FILE POD:FOLDER/FILE`, as kubectl does it: with the tar of the
# container.
SHELL = """kubectl() { case "$1" in
exec) pod=$2; shift 3; docker exec -i PREFIX$pod "$@";;
cp) tar -cf - "$2" | docker exec -i PREFIX${3%%:*} tar -xf - -C "$(dirname "${3#*:}")";;
*) command kubectl "$@";; esac; }
"""


class Kubelet(threading.Thread):
    """Serves one namespace until `close`. `image` is used for all containers."""

    def __init__(self, kubernetes: ControlPlane, engine: Engine, namespace: str, image: str) -> None:
        super().__init__()
        self.prefix = f"{namespace}-"
        self.failure: Exception | None = None
        self._kubernetes, self._engine, self._image = kubernetes, engine, image
        self._namespace = f"--namespace={namespace}"
        self._network = f"{namespace}-pods"
        self._domain = f"raftkv-peers.{namespace}.svc"
        self._containers: dict[str, str] = {}  # uid of the pod -> container
        self._conditions: dict[str, str] = {}
        self._volumes: set[str] = set()  # the engine may have others with the same prefix, which must stay
        self._stopping = threading.Event()
        self._round = threading.Lock()
        engine.docker("network", "create", self._network)

    def run(self) -> None:
        with ThreadPoolExecutor(8) as pool:
            while not self._stopping.wait(POLL_SECONDS):
                try:
                    with self._round:
                        self._serve_all(pool)
                except (AssertionError, subprocess.SubprocessError) as error:
                    self.failure = error  # a pod may be gone by now: the next round sees it

    @contextmanager
    def paused(self) -> Iterator[None]:
        """As on a node that is cut off: the containers go on, whatever happens to their pods."""
        with self._round:
            yield

    def start_client(self) -> None:
        """Starts an idle container without a pod, which `kubectl exec` knows as CLIENT."""
        options = ("--detach", "--no-healthcheck", "--entrypoint=sleep", f"--network={self._network}")
        self._engine.docker("run", *options, f"--name={self.prefix}{CLIENT}", self._image, "infinity")

    def _serve_all(self, pool: ThreadPoolExecutor) -> None:
        items = json.loads(self._kubernetes.kubectl("get", "pods,pvc", "-o", "json", self._namespace))["items"]
        claims = {item["metadata"]["name"]: item for item in items if item["kind"] != "Pod"}
        pods = [item for item in items if item["kind"] == "Pod"]
        # A pod that was deleted by force has left its container, whose name the next pod needs.
        for uid in self._containers.keys() - {pod["metadata"]["uid"] for pod in pods}:
            self._engine.docker("rm", "--force", self._containers.pop(uid))
        list(pool.map(self._serve, pods, itertools.repeat(claims)))

    def _serve(self, pod: dict[str, Any], claims: dict[str, Any]) -> None:
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        container = self.prefix + name
        if "deletionTimestamp" in pod["metadata"]:
            if uid in self._containers:
                self._engine.docker("stop", "--time", "15", container)
                self._engine.docker("rm", container)
                del self._containers[uid]
            self._kubernetes.ask("delete", "pod", name, "--force", "--grace-period=0", self._namespace)
        elif uid not in self._containers:
            if all(
                claim in claims and "deletionTimestamp" not in claims[claim]["metadata"]
                for claim in _claims(pod).values()
            ):
                self._bind(pod)
                self._start(pod, container, claims)
                self._containers[uid] = container
        else:
            self._report(pod, container)

    def _bind(self, pod: dict[str, Any]) -> None:
        metadata = pod["metadata"]
        target = {"apiVersion": "v1", "kind": "Node", "name": NODE}
        binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": metadata["name"]}, "target": target}
        path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}/binding"
        self._kubernetes.kubectl("create", "--raw", path, "-f", "-", given=json.dumps(binding))

    def _start(self, pod: dict[str, Any], container: str, claims: dict[str, Any]) -> None:
        (spec,) = pod["spec"]["containers"]
        security = pod["spec"]["securityContext"]
        owner = f"{security['runAsUser']}:{security['fsGroup']}"
        options = ["--detach", f"--name={container}", f"--hostname={pod['metadata']['name']}", f"--user={owner}"]
        options += ["--read-only", "--cap-drop=ALL", f"--network={self._network}"]
        options += [f"--network-alias={pod['metadata']['name']}.{self._domain}"]
        options += ["--restart=always", "--network-alias=raftkv"] if pod["spec"]["restartPolicy"] == "Always" else []
        for variable, value in _environment(pod, spec).items():
            options += ["--env", f"{variable}={value}"]
        for mount in spec["volumeMounts"]:
            claim = _claims(pod).get(mount["name"])
            if claim is None:
                options.append(f"--tmpfs={mount['mountPath']}")
                continue
            volume = f"{self.prefix}{claims[claim]['metadata']['uid']}"
            self._volumes.add(volume)
            give = (
                "--rm",
                "--user=0",
                "--entrypoint=chown",
                "--volume",
                f"{volume}:/volume",
                self._image,
                owner,
                "/volume",
            )
            self._engine.docker("run", *give)
            options += ["--volume", f"{volume}:{mount['mountPath']}"]
        command = spec.get("command", [])
        options += [f"--entrypoint={command[0]}"] if command else []
        self._engine.docker("run", *options, self._image, *command[1:], *spec.get("args", []))

    def _report(self, pod: dict[str, Any], container: str) -> None:
        """The image's health check asks what the readiness probe asks."""
        state = json.loads(self._engine.docker("inspect", "--format", "{{json .State}}", container))
        is_member = pod["spec"]["restartPolicy"] == "Always"
        ready = state["Running"] and (not is_member or state["Health"]["Status"] == "healthy")
        phase = "Running" if state["Running"] or is_member else "Failed" if state["ExitCode"] else "Succeeded"
        status = {"phase": phase, "conditions": [{"type": "Ready", "status": str(ready)}]}
        if self._conditions.get(pod["metadata"]["uid"]) != (said := json.dumps({"status": status})):
            patch = ("patch", "pod", pod["metadata"]["name"], "--subresource=status", "--type=merge", "--patch", said)
            self._kubernetes.kubectl(*patch, self._namespace)
            self._conditions[pod["metadata"]["uid"]] = said

    def close(self) -> None:
        """Ends, and removes the containers, volumes and network."""
        self._stopping.set()
        if self.is_alive():
            self.join()
        containers = self._engine.docker("ps", "--all", "--quiet", "--filter", f"network={self._network}").split()
        if containers:
            self._engine.docker("rm", "--force", *containers)
        if self._volumes:
            self._engine.docker("volume", "rm", "--force", *self._volumes)
        self._engine.docker("network", "rm", self._network)


def _claims(pod: dict[str, Any]) -> dict[str, str]:
    """Volume -> claim."""
    volumes = pod["spec"].get("volumes", [])
    return {
        volume["name"]: volume["persistentVolumeClaim"]["claimName"]
        for volume in volumes
        if "persistentVolumeClaim" in volume
    }


def _environment(pod: dict[str, Any], spec: dict[str, Any]) -> dict[str, str]:
    """The variables of the container: $(NAME) is one that was named before."""
    found: dict[str, str] = {}
    for variable in spec.get("env", []):
        if "valueFrom" in variable:
            field = variable["valueFrom"]["fieldRef"]["fieldPath"].removeprefix("metadata.")
            found[variable["name"]] = pod["metadata"][field]
        else:
            found[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda match: found[match[1]], variable.get("value", ""))
    return found
