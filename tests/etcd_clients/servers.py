"""The two servers that every client here meets: raftkv, and the etcd 3.5.1 that shows that the test itself is right.

Which of the two runs is the choice of SERVERS_UNDER_TEST (raftkv, etcd, or both with a comma between).
"""

import json
import os
import urllib.request
from typing import Any, Callable, Sequence

from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions, Place
from tests.support.etcd import EtcdCluster

RAFTKV, ETCD = "raftkv", "etcd"
DEFAULT_SERVERS = RAFTKV
HTTP_SECONDS_MAX = 2.0


def servers_under_test() -> list[str]:
    """What SERVERS_UNDER_TEST says. Raises AssertionError for a name that is none."""
    chosen = os.environ.get("SERVERS_UNDER_TEST", DEFAULT_SERVERS).split(",")
    assert set(chosen) <= {RAFTKV, ETCD}, f"SERVERS_UNDER_TEST is {RAFTKV}, {ETCD} or both, not {chosen}"
    return chosen


def http_get(endpoint: str, path: str) -> tuple[int, bytes]:
    """Status and body; status 0 when nothing answers."""
    try:
        with urllib.request.urlopen(f"http://{endpoint}{path}", timeout=HTTP_SECONDS_MAX) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()
    except OSError as error:
        return 0, repr(error).encode()


def gateway(endpoint: str, path: str, body: dict[str, Any] | None = None, *, token: str = "") -> dict[str, Any]:
    """One call over the JSON gateway; the answer is the body, also of a refusal."""
    headers = {"Authorization": token} if token else {}
    request = urllib.request.Request(f"http://{endpoint}{path}", json.dumps(body or {}).encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=30) as response:
            return dict(json.loads(response.read()))
    except urllib.error.HTTPError as error:
        with error:
            return dict(json.loads(error.read()))


class RaftkvCluster(Cluster):
    """The harness's cluster, with a name that tells it apart."""

    kind = RAFTKV


Servers = EtcdCluster | RaftkvCluster
QUOTA: dict[str, Callable[[int], dict[str, Any]]] = {
    ETCD: lambda quota_bytes: {"flags": {"quota-backend-bytes": str(quota_bytes)}},
    RAFTKV: lambda quota_bytes: {"environment": {"RAFTKV_LIMITS_QUOTA_BYTES": str(quota_bytes)}},
}


def make_guarded(kind: str, files: dict[str, str]) -> Servers:
    """One member whose client port speaks TLS with these files (cert_file, key_file, trusted_ca_file) and asks clients
    for theirs. Not started.
    """
    if kind == ETCD:
        flags = {name.replace("_", "-"): path for name, path in files.items()}
        return EtcdCluster(size=1, flags={**flags, "client-cert-auth": "true"})
    variables = {f"RAFTKV_{name.upper()}": path for name, path in files.items()}
    variables |= {"RAFTKV_CLIENT_CERT_AUTH": "true", "RAFTKV_ALLOW_INSECURE_PEERS": "true"}
    return RaftkvCluster(ClusterOptions(size=1, environment=variables))


def make_servers(kind: str, *, size: int = 1, quota_bytes: int = 0, places: Sequence[Place] | None = None) -> Servers:
    """A cluster that is not started."""
    options = QUOTA[kind](quota_bytes) if quota_bytes else {}
    if kind == RAFTKV:
        options = {"environment": {**options.get("environment", {}), "RAFTKV_ALLOW_INSECURE_PEERS": "true"}}
    if kind == ETCD:
        return EtcdCluster(size=size, places=places, **options)
    return RaftkvCluster(ClusterOptions(size=size, places=places, **options))
