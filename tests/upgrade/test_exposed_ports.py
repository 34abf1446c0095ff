"""Warnings about exposed ports in a cluster of two versions."""

import json

import pytest

pytestmark = pytest.mark.integration


def test_an_old_member_is_not_taken_for_safe_and_an_old_doctor_still_works(make_cluster, old, new):
    cluster = make_cluster(size=2, environment={"RAFTKV_ALLOW_INSECURE_PEERS": "true"})
    for node, version in zip(cluster.nodes, (new, old), strict=True):
        node.program = version.raftkv
        node.environment.update(version.variables)
    cluster.start()

    def run(version, *words):
        return version.run(*version.raftkv, *words, RAFTKV_ENDPOINTS=cluster.endpoints)

    reports = ["exposures" in row for row in json.loads(run(new, "status", "-o", "json"))]
    run(new, "user", "add", "root:pw")
    run(new, "user", "grant-role", "root", "root")
    assert run(new, "auth", "enable") == "OK\n"
    cluster["n1"].daemon.wait_logged("has no mutual TLS")
    said = run(new, "doctor", "--user", "root:pw")
    assert "the peer port of n1" in said
    assert ("n2 were not checked" in said) == (not reports[1])
    assert "problem:" not in run(old, "doctor", "--user", "root:pw")
