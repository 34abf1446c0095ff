"""A fake of the kubelets of any number of nodes. It runs a pod's first container as process 1 of a PID namespace.

It pulls no image and runs no other container, so tests invent the status of those.
"""

import base64
import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path

HEARTBEAT_S = 3


def container_status(name, **state):
    return {"name": name, "state": state, "image": "none", "imageID": "", "ready": False, "restartCount": 0}


class ThreadChild(subprocess.Popen):
    """A process that any thread can start, in the folder of its log. It is killed when that thread exits."""

    def __init__(self, words, log, environment):
        self.log_text = log.read_text
        with log.open("ab") as output:
            words = ["setpriv", "--pdeathsig", "KILL", *words]
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            super().__init__(words, env=environment, cwd=log.parent, start_new_session=True, **streams)

    @property
    def exit_code(self):
        return self.poll()

    def kill(self):
        super().kill()
        self.wait()


class Pod:
    def __init__(self):
        self.process = self.status = self.kills_at = self.reason = self.document = None

    def send(self, number):
        if self.process is not None and self.process.exit_code is None:
            with suppress(OSError, ValueError):
                os.kill(int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text()), number)


class Kubelet(threading.Thread):
    def __init__(self, api, folder):
        super().__init__(daemon=True)
        self.api = api
        self.folder = folder
        self.nodes = set()
        self.pods = {}
        self.staged = {}
        """For a namespace, the status that its pods get instead of starting."""
        self.closed = threading.Event()

    def add_node(self, name, group):
        has = {"cpu": "64", "memory": "64Gi", "pods": "100", "nvidia.com/gpu": "2"}
        status = {"capacity": has, "allocatable": has}
        self.api("POST", "nodes", {"metadata": {"name": name, "labels": {"group": group}}, "status": status})
        self.nodes.add(name)

    def close(self):
        self.closed.set()
        self.join()
        for pod in self.pods.values():
            if pod.process is not None:
                pod.process.kill()

    def run(self):
        beats_at = 0
        while not self.closed.wait(0.5):
            with suppress(OSError, HTTPException):
                if time.monotonic() > beats_at:
                    beats_at = time.monotonic() + HEARTBEAT_S
                    now = time.strftime("%FT%TZ", time.gmtime())
                    ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": now}
                    for name in self.nodes.copy():
                        self.api("PATCH", f"nodes/{name}/status", {"status": {"conditions": [ready]}})
                listed = {pod["metadata"]["uid"]: pod for pod in self.api("GET", "pods")["items"]}
                for uid, document in listed.items():
                    self.pods.setdefault(uid, Pod()).document = document
                for uid, pod in self.pods.items():
                    if pod.document["spec"].get("nodeName") in self.nodes:
                        with suppress(OSError):
                            self.step(pod, is_gone=uid not in listed)

    def step(self, pod, is_gone):
        meta, spec = pod.document["metadata"], pod.document["spec"]
        path = f"namespaces/{meta['namespace']}/pods/{meta['name']}"
        is_leaving = is_gone or "deletionTimestamp" in meta
        status = pod.status
        if pod.process is None and not is_leaving and pod.document["status"]["phase"] == "Pending":
            status = self.staged.get(meta["namespace"])
            pod.process = None if status else self.start_container(meta, spec)
        code = pod.process.exit_code if pod.process else 0
        if pod.process:
            first, *sidecars = (container["name"] for container in spec["containers"])
            end = {"exitCode": code, "reason": pod.reason or "Error", "message": pod.process.log_text()[-2048:]}
            own = container_status(first, **({"running": {}} if code is None else {"terminated": end}))
            status = {
                "phase": "Running" if code is None or sidecars else "Failed" if code else "Succeeded",
                "containerStatuses": [*(container_status(name, running={}) for name in sidecars), own],
            }
        if status != pod.status and not is_gone:
            self.api("PATCH", f"{path}/status", {"metadata": {"uid": meta["uid"]}, "status": status})
            pod.status = status
        if is_leaving and code is None and pod.kills_at is None:
            pod.kills_at = time.monotonic() + spec["terminationGracePeriodSeconds"]
            pod.send(signal.SIGTERM)
        elif is_leaving and code is None and time.monotonic() > pod.kills_at:
            pod.send(signal.SIGKILL)
        elif is_leaving and code is not None and not is_gone:
            self.api("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": meta["uid"]}})

    def start_container(self, meta, spec):
        container, folder = spec["containers"][0], self.folder / meta["namespace"]
        fields = {"spec.nodeName": spec["nodeName"], "metadata.uid": meta["uid"], "metadata.name": meta["name"]}
        variables = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", "TMPDIR": str(folder)}
        for source in container.get("envFrom", []):
            secret = self.api("GET", f"namespaces/{meta['namespace']}/secrets/{source['secretRef']['name']}")
            variables |= {name: base64.b64decode(value).decode() for name, value in secret["data"].items()}
        for each in container.get("env", []):
            variables[each["name"]] = each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        words = [
            re.sub(r"\$\$|\$\(([^)]*)\)", lambda it: "$" if it[0] == "$$" else variables.get(it[1], it[0]), word)
            for word in container["command"]
        ]
        isolated = ["unshare", "--pid", "--mount-proc", "--kill-child", *words]
        return ThreadChild(isolated, folder / f"pod-{meta['uid']}.log", environment=variables)
