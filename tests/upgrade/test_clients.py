"""Clients and the command line of one version use members of the other, and each version opens what the other has
stored.
"""

import json
from pathlib import Path

import pytest

import raftkv
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

WRITE_DATA = Path(__file__).parents[1] / "compatibility" / "write_data.py"
ROOT_PASSWORD = "root's secret"
ENVIRONMENT = {
    "RAFTKV_ALLOW_INSECURE_PEERS": "true",
    "RAFTKV_LIMITS_LOGIN_REFUSAL_MS": "1",
    "RAFTKV_ELECTION_TIMEOUT_MS": "300",
}
COMMANDS = (
    (("put", "cli", "value"), "OK\n"),
    (("get", "cli"), "value\n"),
    (("lock", "cli", "--", "echo", "held"), "held\n"),
    (("counter", "cli/count", "7"), "7\n"),
    (("user", "get", "ann"), "writes\n"),
    (("pool", "create", "cli", "gpu=1"), "OK\n"),
    (("pool", "acquire", "cli", "gpu=1", "--", "echo", "granted"), "granted\n"),
    (("job", "submit", "work", "--id", "cli", "--queue", "cli"), "cli\n"),
    (("job", "claim", "--queue", "cli", "--", "echo", "worked"), "worked\n"),
)
"""With what each prints."""


@pytest.mark.parametrize("client_version", ["old", "new"])
def test_versions_understand_each_other(make_cluster, old, new, client_version):
    """A client writes data of every kind to a member of the other version. Both versions read the same. So does the
    client after the member was replaced by one of the client's version: an upgrade for the new client, the way back for
    the old one. Last, the other version finishes the jobs and Celery's tasks that the client has left.
    """
    cluster = make_cluster(size=1, environment=ENVIRONMENT)
    (node,) = cluster.nodes
    client, member = (old, new) if client_version == "old" else (new, old)
    member.start(node)
    client.run(client.python, str(WRITE_DATA), "fill", node.client_endpoint, old.release)
    login = {"RAFTKV_ENDPOINTS": node.client_endpoint, "RAFTKV_USER": "root", "RAFTKV_PASSWORD": ROOT_PASSWORD}
    for words, expected in COMMANDS:
        assert client.run(*client.raftkv, *words, **login) == expected, words
    with raftkv.Client(node.client_endpoint, user="root", password=ROOT_PASSWORD) as kv:
        wait_until(lambda: kv.get("lease/short") is None, "the short lease to expire, so that nothing changes any more")
        # `job claim` is expected back for 15 s. The end of those leases would change the revision, too.
        wait_until(lambda: not any(entry.lease for entry in kv.get_prefix("cli/")), "its leases to end", deadline_s=40)
    answers = ask(member, node, old.release)
    assert ask(client, node, old.release) == answers
    client.replace(node)
    assert ask(client, node, old.release) == answers
    member.run(member.python, str(WRITE_DATA), "finish", node.client_endpoint, old.release)


def ask(version, node, release):
    """What the member answers to this version's library about everything that `release` can store."""
    return json.loads(version.run(version.python, str(WRITE_DATA), "ask", node.client_endpoint, release))
