"""Makes a snapshot of a real etcd with users. Only its restore gives a store format 3, with bcrypt hashes."""

import subprocess
from pathlib import Path

from raftkv_jepsen.machines.etcd_program import NOT_INSTALLED, binary, member_flags

from .common import ETCD_PORT, HOST, USERS, wait_until
from .protocols import b64, gateway, http_status, root_token, snapshot_of


def etcd_snapshot(directory: Path) -> bytes:
    """The users of USERS, of whom ann may write below ann/, and keys with a history and a lease."""
    assert binary() is not None, NOT_INSTALLED
    endpoint, peers = f"{HOST}:{ETCD_PORT}", {"default": f"{HOST}:{ETCD_PORT + 1}"}
    words = [binary(), *member_flags("default", directory, endpoint, peers, {"bcrypt-cost": "4"})]
    process = subprocess.Popen(words, stderr=subprocess.DEVNULL)
    try:
        wait_until(lambda: http_status(endpoint, "/health") == 200, "etcd")
        fill(endpoint)
        return snapshot_of(endpoint, root_token(endpoint))
    finally:
        process.kill()
        process.wait()


def fill(endpoint: str) -> None:
    gateway(endpoint, "lease/grant", {"ID": 7, "TTL": 7200})
    gateway(endpoint, "kv/put", {"key": b64("etcd/leased"), "lease": 7})
    for key, value in (("ann/1", "hers"), ("versions", "first"), ("versions", "second")):
        gateway(endpoint, "kv/put", {"key": b64(key), "value": b64(value)})
    for name, password in USERS.items():
        gateway(endpoint, "auth/user/add", {"name": name, "password": password})
    for role, user in (("root", "root"), ("writes", "ann")):
        gateway(endpoint, "auth/role/add", {"name": role})
        gateway(endpoint, "auth/user/grant", {"user": user, "role": role})
    permission = {"permType": "READWRITE", "key": b64("ann/"), "range_end": b64("ann0")}
    gateway(endpoint, "auth/role/grant", {"name": "writes", "perm": permission})
    gateway(endpoint, "auth/enable", {})
