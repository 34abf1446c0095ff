"""What `serve`, `auth enable` and `doctor` say about ports that admit too much. None of it changes an exit code."""

import json

from tests.contract.messages import mentions
from tests.contract.support import raftkv_

ROOT = ("--user", "root:pw")


def test_users_beside_an_open_peer_port(make_cluster):
    cluster = make_cluster(size=1, environment={"RAFTKV_ALLOW_INSECURE_PEERS": "true"}).start()
    node, warning = cluster["n1"], "no mutual TLS"
    assert "port" not in raftkv_(cluster, "doctor")[1]
    assert raftkv_(cluster, "user", "add", "root:pw")[0] == 0
    assert raftkv_(cluster, "user", "grant-role", "root", "root")[0] == 0

    code, output, errors = raftkv_(cluster, "auth", "enable")
    assert (code, output) == (0, "OK\n")
    assert mentions(errors, "n1", "peer port", warning)
    node.daemon.wait_logged(warning)
    code, output, _ = raftkv_(cluster, "doctor", *ROOT)
    assert code == 0
    assert mentions(output, "n1", "peer port", warning)
    assert raftkv_(cluster, "health")[0] == 0
    (row,) = json.loads(raftkv_(cluster, "status", "-o", "json", *ROOT)[1])
    assert row["exposures"] == ["peer_port_open"]

    # The member starts with users, and without the setting that `auth enable` needed.
    node.terminate()
    node.log_path.write_text("")
    node.start(environment={"RAFTKV_ALLOW_INSECURE_PEERS": "false"}).wait_logged(warning)
    node.wait_ready()
