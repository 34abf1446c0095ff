"""`raftkv export` and `raftkv import` between real members and a real etcd, and with outputs that fail."""

import json
import os
import resource
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest

import raftkv
from raftkv.common.limits import MIB
from raftkv_jepsen.machines.etcd_program import binary
from tests.support.etcd import EtcdCluster
from tests.support.in_process import run_in_process

pytestmark = pytest.mark.integration
needs_etcd = pytest.mark.skipif(binary() is None, reason="etcd is not installed")


def lines(prefix, keys, value="v"):
    documents = ({"key": f"{prefix}{number:04}", "value": value} for number in range(keys))
    return "".join(json.dumps(document) + "\n" for document in documents).encode()


def run(endpoints, *words, stdin=b""):
    done = run_in_process(*words, environment={"RAFTKV_ENDPOINTS": endpoints}, standard_input=stdin)
    return done.returncode, done.stdout, done.stderr.decode()


@pytest.fixture
def etcd():
    """With limits far below the defaults."""
    flags = {"max-txn-ops": "20", "max-request-bytes": "20000", "bcrypt-cost": "4"}
    with EtcdCluster(size=1, flags=flags) as cluster:
        cluster.start()
        yield "etcd://" + cluster.endpoints


@pytest.mark.long
@needs_etcd
def test_to_etcd_and_back_as_a_user_of_one_prefix(healthy, etcd):
    text = lines("moved/a", 200) + lines("moved/b", 30, "x" * 5000) + b'{"key": "moved/c", "value_b64": "/wA="}\n'
    with raftkv.Client(etcd) as root:
        root.user_add("root", "secret")
        root.user_grant_role("root", "root")
        root.user_add("ann", "secret")
        root.role_add("moved")
        root.role_grant_permission("moved", "readwrite", prefix="moved/")
        root.role_grant_permission("moved", "read", prefix="shown/")
        root.user_grant_role("ann", "moved")
        root.auth_enable()
    ann = ("--user", "ann:secret")

    for bad, cause in ((lines("shown/", 1), "permission_denied"), (lines("moved/z", 1, "x" * 30000), "too_large")):
        code, _, errors = run(etcd, "import", *ann, stdin=text + bad)
        assert code == 1 and "line 232" in errors and cause in errors
    assert run(etcd, "export", "moved/", *ann)[:2] == (0, b"")
    code, printed, errors = run(etcd, "import", "--dry-run", *ann, stdin=lines("shown/", 1))
    assert code == 0 and printed.startswith(b"create shown/0000\n") and "could not run the import" in errors
    assert "name a PREFIX" in run(etcd, "export", *ann)[2]

    assert run(etcd, "import", *ann, stdin=text) == (0, b"231 created, 0 changed, 0 unchanged, 0 skipped\n", "")
    assert run(etcd, "import", *ann, stdin=text)[1] == b"0 created, 0 changed, 231 unchanged, 0 skipped\n"
    assert run(etcd, "export", "--user", "root:secret") == (0, text, "")
    assert run(healthy.endpoints, "import", stdin=text)[0] == 0
    assert run(healthy.endpoints, "export", "moved/") == (0, text, "")

    leased = b'{"key": "moved/lock", "value": "", "lease_id": "7"}\n'
    assert run(etcd, "import", "--lease-ttl", "60", *ann, stdin=leased)[0] == 0
    assert "lease_id" in json.loads(run(etcd, "export", "moved/lock", *ann)[1])


def test_a_value_that_a_member_refuses_is_found_before_the_first_write(make_cluster):
    endpoints = make_cluster(size=1).start().endpoints
    for size, limit in ((3 * MIB // 2 + 1, ""), (5 * MIB, ""), (MIB + 1, "value_bytes_max=1MiB")):
        if limit:
            assert run(endpoints, "limits", "set", limit)[0] == 0
        code, _, errors = run(endpoints, "import", stdin=lines("large/a", 200) + lines("large/b", 1, "x" * size))
        assert code == 1 and "line 201" in errors and "raftkv limits set" in errors
        assert run(endpoints, "export", "large/")[1] == b""


def test_a_disk_that_is_full_after_a_whole_line(healthy, tmp_path):
    run(healthy.endpoints, "import", stdin=lines("full/", 100))
    room = len(lines("full/", 30))
    with (tmp_path / "keys").open("wb") as file:
        done = subprocess.run(
            [sys.executable, "-B", "-m", "raftkv_cli", "export", "full/"],
            env={**os.environ, "RAFTKV_ENDPOINTS": healthy.endpoints},
            stdout=file,
            stderr=subprocess.PIPE,
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (room, room)),
            timeout=60,
            check=False,
        )
    assert (done.returncode, done.stderr) == (1, b"raftkv export: File too large\n")
    assert "cut off" in run(healthy.endpoints, "import", str(tmp_path / "keys"))[2]


def test_a_cluster_imports_the_large_values_of_its_other_protocols(healthy, kv):
    value, endpoint = b"x" * 1_570_000, healthy.followers()[0].client_endpoint
    with closing(HTTPConnection(endpoint, timeout=30)) as connection:
        connection.request("PUT", "/kv/vocabulary", value)
        assert connection.getresponse().status == 204
    export = run(endpoint, "export", "vocabulary")[1]
    # Under another name than it advertises, a follower forwards the first write.
    for endpoints in (healthy.endpoints, endpoint.replace("127.0.0.1", "localhost")):
        kv.delete("vocabulary")
        assert run(endpoints, "import", "--timeout", "30", stdin=export)[0] == 0
        assert kv.get("vocabulary") == value
    assert "value_too_large" in run(endpoint, "put", "vocabulary", "-", stdin=value)[2]
