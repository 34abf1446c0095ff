"""Runs the pods of a StatefulSet or CronJob as processes on loopback, with the variables that a kubelet would give."""

import re
import ssl
import urllib.request
from pathlib import Path
from typing import Any

import trustme

from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import RAFTKV, Process, raftkv_environment

LOGIN = {"user": "root", "password": "with:colon $(RAFTKV_NAME)"}


def variables(container: dict[str, Any], pod: str) -> dict[str, str]:
    """The environment of a container. Every Secret has LOGIN, and $(NAME) is a variable that was named before."""
    found: dict[str, str] = {}
    for variable in container["env"]:
        name, source = variable["name"], variable.get("valueFrom", {})
        assert name not in found, f"{name} is there twice"
        if "fieldRef" in source:
            found[name] = {"metadata.name": pod, "metadata.namespace": "here"}[source["fieldRef"]["fieldPath"]]
        elif "secretKeyRef" in source:
            found[name] = LOGIN[source["secretKeyRef"]["key"]]
        else:
            found[name] = re.sub(r"\$\((\w+)\)", lambda match: found[match[1]], variable.get("value", ""))
    return found


class LocalPods:
    """Each address of the cluster becomes a port on loopback. That of the clients' Service leads to the first pod."""

    def __init__(self, folder: Path, name: str) -> None:
        self._folder, self._name = folder, name
        self._reservations = PortReservations()
        self._addresses: dict[tuple[str, int], str] = {}
        self._processes: list[Process] = []
        authority = trustme.CA()
        certificate = authority.issue_cert("127.0.0.1", common_name="raftkv-member")
        authority.cert_pem.write_to_path(str(folder / "ca.crt"))
        certificate.cert_chain_pems[0].write_to_path(str(folder / "tls.crt"))
        certificate.private_key_pem.write_to_path(str(folder / "tls.key"))

    def address(self, pod: str, port: int) -> str:
        key = (f"{self._name}-0" if pod == self._name else pod, port)
        if key not in self._addresses:
            self._addresses[key] = f"127.0.0.1:{self._reservations.take()}"
        return self._addresses[key]

    def environment(self, container: dict[str, Any], pod: str) -> dict[str, str]:
        """With the image's variables, and `raftkv` in the pod connects to the pod's own member."""
        image = {"RAFTKV_LISTEN": "*:2379", "RAFTKV_LISTEN_PEER": "*:2380", "RAFTKV_ENDPOINTS": "*:2379"}
        image["RAFTKV_DATA_DIR"] = str(self._folder / pod)
        (mount,) = (mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == "tls")
        address = rf"(?:\*|([\w-]+)(?:\.{self._name}-peers)?\.\w+\.svc):(\d+)"
        return {
            name: re.sub(address, lambda match: self.address(match[1] or pod, int(match[2])), value).replace(
                mount, str(self._folder)
            )
            for name, value in (image | variables(container, pod)).items()
        }

    def start(self, container: dict[str, Any], pod: str) -> Process:
        environment = raftkv_environment(self.environment(container, pod))
        self._processes.append(Process([*RAFTKV, "serve"], self._folder / f"{pod}.log", environment=environment))
        return self._processes[-1]

    def passes(self, container: dict[str, Any], pod: str, probe: str) -> bool:
        """Like the kubelet, it has no certificate and verifies none."""
        request = container[probe]["httpGet"]
        (port,) = (port["containerPort"] for port in container["ports"] if port["name"] == request["port"])
        url = f"{request['scheme'].lower()}://{self.address(pod, port)}{request['path']}"
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        try:
            opener.open(url, timeout=5).close()
        except OSError:
            return False
        return True

    def close(self) -> None:
        for process in self._processes:
            process.kill()
        self._reservations.close()
