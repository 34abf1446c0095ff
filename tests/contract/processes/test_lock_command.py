"""`raftkv lock NAME -- COMMAND`: exit codes, tokens, and a loss that ends all that it runs."""

from pathlib import Path

import pytest

from tests.contract.support import RAFTKV, raftkv_, run_raftkv, state_of, wait_until

pytestmark = pytest.mark.integration

LOCK = (*RAFTKV, "lock")
LOOP = "while :; do sleep 0.05; done"


def number_in(path: Path) -> int:
    wait_until(lambda: path.exists() and path.read_text().endswith("\n"), f"{path.name} to be written")
    return int(path.read_text())


def runs(pid):
    return state_of(pid) not in ("", "Z")


def lock_command(cluster, *words, **options):
    return run_raftkv("lock", *words, environment={"RAFTKV_ENDPOINTS": cluster.endpoints}, **options)


def test_the_command_line(healthy, kv):
    leases = {*kv.leases()}
    ran = lock_command(healthy, "cli", "--", "sh", "-c", 'echo "$RAFTKV_LOCK_NAME $RAFTKV_LOCK_TOKEN -x"; exit 7')
    assert ran.returncode == 7, ran.stderr
    name, token, rest = ran.stdout.decode().split()
    assert (name, rest) == ("cli", "-x")
    assert int(token) > 1
    assert lock_command(healthy, "cli", "--", "sh", "-c", "kill -9 $$").returncode == 128 + 9
    assert lock_command(healthy, "cli", "--", "/no/such/command").returncode == 127
    assert lock_command(healthy, "cli", "--", "/etc/passwd").returncode == 126
    said = lock_command(healthy, "cli", "--", "cat", standard_input=b"through\xff")
    assert (said.returncode, said.stdout) == (0, b"through\xff")
    assert {*kv.leases()} <= leases
    with kv.lock("cli", owner="a test"):
        refused = lock_command(healthy, "cli", "--wait", "0.3", "--", "true")
        assert refused.returncode == 4
        assert refused.stderr.decode().startswith("raftkv lock: not_acquired: ")
        listed = raftkv_(healthy, "lock", "cli", "--queue")[1]
        assert "held" in listed
        assert "a test" in listed
    assert lock_command(healthy, "cli", "--queue", "--", "true").returncode == 2


def test_a_command_writes_under_its_token(healthy, kv):
    program = " ".join(RAFTKV)
    guard = '--guard "$RAFTKV_LOCK_KEY:$RAFTKV_LOCK_TOKEN"'
    said = lock_command(
        healthy, "token", "--", "sh", "-c", f"{program} put shell x {guard}; {program} del shell {guard}"
    )
    assert (said.returncode, said.stdout) == (0, b"OK\n1\n"), said.stderr
    with kv.lock("token") as lock:
        stale = f"{lock.key.decode()}:{lock.token - 1}"
        for words in (("put", "shell", "x"), ("del", "shell")):
            code, _, error = raftkv_(healthy, *words, "--guard", stale)
            assert (code, "fencing_token_stale" in error) == (1, True)
    for bad in ("token", "token:", ":5", "token:x", "token:0"):
        assert raftkv_(healthy, "put", "shell", "x", "--guard", bad)[0] == 2
    assert kv.get("shell") is None


@pytest.mark.parametrize("trap", ["", "trap '' TERM;"], ids=["it ends at SIGTERM", "it ignores SIGTERM"])
def test_a_loss_ends_the_command_and_children_that_do_not_listen(kv, start, tmp_path, trap):
    child = f"trap '' TERM; echo $$ > {tmp_path}/child; {LOOP}"
    script = f'{trap} sh -c "$0" & echo $$ > {tmp_path}/pid; exec sleep 100'
    process = start(*LOCK, "lost", "--ttl", "3", "--grace", "0.5", "--", "sh", "-c", script, child)
    pid, child_pid = number_in(tmp_path / "pid"), number_in(tmp_path / "child")
    kv.lease_revoke(kv.lock("lost").queue()[0].lease)
    assert process.wait_exit(13) == 1
    assert "lock_lost" in process.log_text()
    assert not state_of(pid)
    wait_until(lambda: not runs(child_pid), "the child to be gone")


@pytest.mark.parametrize(
    ("verb", "key"),
    [
        (("lock", "taken"), "RAFTKV_LOCK_KEY"),
        (("semaphore", "taken-share", "--capacity", "1"), "RAFTKV_SEMAPHORE_KEY"),
        (("elect", "taken-lead"), "RAFTKV_ELECTION_KEY"),
    ],
    ids=["lock", "semaphore", "elect"],
)
@pytest.mark.parametrize("command_code", [0, 7])
def test_a_command_that_ends_before_its_loss_is_told_has_not_succeeded(healthy, verb, key, command_code):
    """Somebody takes the lock away just before the command ends."""
    take = f'{" ".join(RAFTKV)} del "${key}"; exit {command_code}'
    done = run_raftkv(*verb, "--", "sh", "-c", take, environment={"RAFTKV_ENDPOINTS": healthy.endpoints})
    assert done.returncode == 1, done
    assert b"lock_lost" in done.stderr


def test_names_in_the_cluster_are_listed_and_offered(healthy, kv):
    def offered(*words: str) -> list[str]:
        words = ("completion", "words", "--", "--endpoints", healthy.endpoints, *words)
        return run_raftkv(*words).stdout.decode().split()

    with kv.lock("listed a", owner="ann"), kv.lock("listed-b"), kv.jobs("listed") as jobs:
        jobs.submit("x", job_id="train-7")
        wait_until(lambda: offered("lock", "listed-") == ["listed-b"], "the lock to be offered")
        wait_until(lambda: offered("job", "show", "--queue", "listed", "tr") == ["train-7"], "the job to be offered")
        wait_until(lambda: "listed" in offered("job", "list", "--queue", ""), "the queue to be offered")
        assert {"n1", "n2"} <= {*offered("move-leader", "")}
        rows = run_raftkv("lock", "--queue", "--endpoints", healthy.endpoints).stdout.decode().splitlines()
        assert [row.split()[:4] for row in rows if "ann" in row] == [["listed", "a", "lock", "ann"]]
    assert offered("semaphore", "listed") == []


def test_completion_is_empty_when_no_member_answers(closed_address):
    done = run_raftkv("completion", "words", "--", "--endpoints", closed_address, "lock", "")
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")
