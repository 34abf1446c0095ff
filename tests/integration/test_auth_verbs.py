"""Every verb of the command line with a user who may, with one who may not, and without a login.

The rows are in tests/support/verb_permissions.py.
"""

import pytest

import raftkv
from raftkv.errors import UserEmpty
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.process import run_raftkv
from tests.support.in_process import run_in_process
from tests.support.processes.users import ENVIRONMENT, EVE, ROOT, found
from tests.support.verb_permissions import ROWS

pytestmark = pytest.mark.integration

REFUSALS = ("permission_denied", "user_empty")


@pytest.fixture(scope="module")
def guarded():
    with Cluster(ClusterOptions(environment=ENVIRONMENT, size=1)) as cluster:
        found(cluster.start())
        with raftkv.Client(cluster.endpoints, user=ROOT[0], password=ROOT[1]) as root:
            root.user_add(*EVE)
            root.role_grant_permission("a", "readwrite", prefix="raftkv.pools/")
            root.lease_grant(600, lease_id=7)
            root.put("a/leased", "", lease=7)
        cluster.add_node("n9", join="")  # never started: it only holds the port
        yield cluster


def refusal(cluster: Cluster, command: str, words: list[str], login: tuple[str, str] | None) -> str:
    """The code of the refusal, or nothing."""
    environment = {"RAFTKV_ENDPOINTS": cluster["n1"].client_endpoint, "RAFTKV_USER": ":".join(login or ())}
    run = run_raftkv if "--" in words else run_in_process
    done = run(*command.split(), *words, environment=environment)
    printed = (done.stdout + done.stderr).decode().replace(UserEmpty().message, UserEmpty.code)  # as `status` prints it
    return next((code for code in REFUSALS if code in printed), "")


@pytest.mark.parametrize("command", ROWS)
def test_each_verb_requires_its_permission(guarded, command, tmp_path):
    needs, line = ROWS[command]
    script = tmp_path / "txn"
    script.write_text("version(a/1) > 0\n\nput a/1 v\n")
    given = {"SCRIPT": str(script), "FILE": str(tmp_path / "backup"), "ADDRESS": guarded["n9"].peer_endpoint}
    given["EXPORT"] = str(tmp_path / "export")
    (tmp_path / "export").write_text('{"key": "a/imported", "value": "v"}\n')
    words = [given.get(word, word) for word in line.split()]
    if needs.login:
        assert refusal(guarded, command, words, None) == "user_empty"
    if needs.may_not:
        assert refusal(guarded, command, words, needs.may_not) == "permission_denied"
    if command in ("torch-proxy", "job dispatch"):
        return  # it serves until it is stopped
    assert refusal(guarded, command, words, needs.may) == ""
    if command == "auth disable":
        assert refusal(guarded, "auth enable", [], None) == ""
