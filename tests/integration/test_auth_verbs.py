"""Every verb of the command line with a user who may, with one who may not, and without a login.

A new verb or action fails here until it has a row.
"""

import pytest

import raftkv
from raftkv.errors import UserEmpty
from raftkv_cli.verbs import VERBS, load_verb
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.process import run_raftkv
from tests.support.in_process import run_in_process
from tests.support.processes.users import ENVIRONMENT, EVE, KEYS, NOTHING, ROOT, THE_ROLE_ROOT, USER, Needs, found

pytestmark = pytest.mark.integration

ROWS: dict[str, tuple[Needs, str]] = {
    "put": (KEYS, "a/1 v"),
    "get": (KEYS, "a/1"),
    "del": (KEYS, "a/2"),
    "watch": (KEYS, "a/1 --rev 2 --limit 1"),
    "txn": (KEYS, "SCRIPT"),
    "export": (KEYS, "a/"),
    "import": (KEYS, "EXPORT"),
    "lease grant": (USER, "60"),
    "lease list": (USER, ""),
    "lease ttl": (KEYS, "7 --keys"),
    "lease timetolive": (KEYS, "7 --keys"),
    "lease keep-alive": (KEYS, "7 --once"),
    "lease revoke": (KEYS, "7"),
    "lock": (KEYS, "a/lock -- true"),
    "semaphore": (KEYS, "a/semaphore --capacity 1 -- true"),
    "elect": (KEYS, "a/election -- true"),
    "barrier close": (KEYS, "a/barrier"),
    "barrier open": (KEYS, "a/barrier"),
    "barrier wait": (KEYS, "a/barrier"),
    "barrier meet": (KEYS, "a/meeting 1"),
    "queue put": (KEYS, "a/queue item"),
    "queue list": (KEYS, "a/queue"),
    "queue length": (KEYS, "a/queue"),
    "queue remove": (KEYS, "a/queue 0000000000/00000000000000009999"),
    "queue claim": (KEYS, "a/queue"),
    "queue failed": (KEYS, "a/queue"),
    "queue retry": (KEYS, "a/queue 0000000000/00000000000000009999"),
    "usage": (KEYS, "--queue a/jobs"),
    "counter": (KEYS, "a/counter 1"),
    "pool create": (KEYS, "mine gpu=1"),
    "pool set": (KEYS, "mine gpu=2"),
    "pool list": (KEYS, ""),
    "pool acquire": (KEYS, "mine gpu=1 -- true"),
    "pool queue": (KEYS, "mine"),
    "pool machines": (KEYS, "mine"),
    "pool explain": (KEYS, "none"),
    "pool why": (KEYS, "none"),
    "pool release": (KEYS, "none"),
    "pool delete": (KEYS, "mine"),
    "job submit": (KEYS, "work --id 1 --queue a/jobs"),
    "job list": (KEYS, "--queue a/jobs"),
    "job show": (KEYS, "1 --queue a/jobs"),
    "job claim": (KEYS, "--queue a/jobs"),
    "job work": (KEYS, "--queue a/idle --resources gpu=0 --logs FILE --state-dir FILE --idle-timeout 0.1"),
    "job heartbeat": (KEYS, "1 2 --queue a/jobs"),
    "job complete": (KEYS, "1 2 --queue a/jobs"),
    "job fail": (KEYS, "1 2 --queue a/jobs"),
    "job unblock": (KEYS, "1 --queue a/jobs"),
    "job release": (KEYS, "1 --queue a/jobs"),
    "job nack": (KEYS, "1 2 --queue a/jobs"),
    "job report-waiting": (KEYS, "1 pending --if-revision 1 --queue a/jobs"),
    "job fail-attempt": (KEYS, "1 killed --if-revision 1 --queue a/jobs"),
    "job cancel": (KEYS, "1 --queue a/jobs"),
    "job watch": (KEYS, "1 --queue a/jobs"),
    "job wait": (KEYS, "1 --queue a/jobs"),
    "job logs": (KEYS, "1 --queue a/jobs"),
    "job retry": (KEYS, "1 --queue a/jobs"),
    "job remove": (KEYS, "1 --queue a/jobs"),
    "job prioritize": (KEYS, "1 5 --queue a/jobs"),
    "job pause": (KEYS, "--queue a/jobs"),
    "job resume": (KEYS, "--queue a/jobs"),
    "job workers": (KEYS, "--queue a/jobs"),
    "job drain": (KEYS, "machine --queue a/jobs"),
    "job declare-gone": (KEYS, "machine --queue a/jobs"),
    "job reinstate": (KEYS, "machine --queue a/jobs"),
    "rendezvous list": (USER, ""),
    "rendezvous show": (THE_ROLE_ROOT, "run"),
    "rendezvous close": (THE_ROLE_ROOT, "run"),
    "celery queues": (KEYS, "--prefix a/celery"),
    "celery show": (KEYS, "emails --prefix a/celery"),
    "status": (USER, ""),
    "doctor": (USER, ""),
    "health": (NOTHING, ""),
    "member list": (USER, ""),
    "member add": (THE_ROLE_ROOT, "n9 ADDRESS --learner"),
    "member promote": (THE_ROLE_ROOT, "none"),
    "member demote": (THE_ROLE_ROOT, "none"),
    "member replace": (THE_ROLE_ROOT, "none none2"),
    "member remove": (THE_ROLE_ROOT, "n9"),
    "move-leader": (THE_ROLE_ROOT, ""),
    "limits set": (THE_ROLE_ROOT, "leases_max=200000"),
    "compact": (THE_ROLE_ROOT, "2"),
    "user add": (THE_ROLE_ROOT, "zoe:x"),
    "user get": (KEYS, "ann"),
    "user list": (THE_ROLE_ROOT, ""),
    "user passwd": (THE_ROLE_ROOT, "zoe --new-user-password y"),
    "user grant-role": (THE_ROLE_ROOT, "zoe a"),
    "user revoke-role": (THE_ROLE_ROOT, "zoe a"),
    "user delete": (THE_ROLE_ROOT, "zoe"),
    "role add": (THE_ROLE_ROOT, "b"),
    "role get": (KEYS, "a"),
    "role list": (THE_ROLE_ROOT, ""),
    "role grant-permission": (THE_ROLE_ROOT, "b read b/ --prefix"),
    "role revoke-permission": (THE_ROLE_ROOT, "b b/ --prefix"),
    "role set-quota": (THE_ROLE_ROOT, "b --leases 5"),
    "role delete": (THE_ROLE_ROOT, "b"),
    "auth status": (THE_ROLE_ROOT, ""),
    "auth enable": (THE_ROLE_ROOT, ""),
    "auth disable": (THE_ROLE_ROOT, ""),
    "snapshot save": (THE_ROLE_ROOT, "FILE"),
    "defrag": (THE_ROLE_ROOT, ""),
    "bench": (THE_ROLE_ROOT, "get --keys 10 --seconds 0.1 --in-flight 1"),
    "torch-proxy": (THE_ROLE_ROOT, "--run-id a --listen 127.0.0.1:0"),
    "torch-lighthouse": (THE_ROLE_ROOT, "--job a --min-replicas 1 -- true"),
}
WITHOUT_A_CLUSTER = {"snapshot status", "snapshot restore", "recover", "serve", "dev", "completion", "version"}
WITHOUT_A_CLUSTER |= {"cert init", "cert member", "cert user", "cert renew"}
REFUSALS = ("permission_denied", "user_empty")


def all_commands() -> list[str]:
    found: list[str] = []
    for verb in map(load_verb, VERBS):
        found += [f"{verb.name} {action}" for action in (*verb.actions, *verb.aliases)] or [verb.name]
    return found


def test_every_command_has_a_row():
    assert {*ROWS} | WITHOUT_A_CLUSTER == {*all_commands()}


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
    if command == "torch-proxy":
        return  # it serves until it is stopped
    assert refusal(guarded, command, words, needs.may) == ""
    if command == "auth disable":
        assert refusal(guarded, "auth enable", [], None) == ""
