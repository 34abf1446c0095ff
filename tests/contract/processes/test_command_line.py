"""The command line against real members: large values, outages and the exit codes that scripts
rely on (docs/reference/cli.md).
"""

import json
import os
import re
import signal
import socket
import subprocess
from contextlib import suppress
from typing import Any

import pytest

from raftkv import Client
from tests.contract.messages import mentions
from tests.contract.support import (
    CLUSTER_NAME,
    MOVE_DEADLINE_S,
    RAFTKV,
    Cluster,
    Process,
    is_too_slow,
    move_leader,
    raftkv_,
    raftkv_environment,
    run_raftkv,
    wait_until,
)

pytestmark = pytest.mark.integration

OK, FAILED, USAGE, NOT_FOUND, NOT_DONE, UNKNOWN, INTERRUPTED = 0, 1, 2, 3, 4, 5, 130


def raftkv(
    where: Cluster | str, *arguments: str, standard_input: bytes = b"", code: int = OK, **environment: str
) -> bytes:
    """Runs a verb, checks its exit code and that it never shows a traceback, and returns what it printed."""
    endpoints = where if isinstance(where, str) else where.endpoints
    done = run_raftkv(
        *arguments, environment={"RAFTKV_ENDPOINTS": endpoints, **environment}, standard_input=standard_input
    )
    assert b"Traceback" not in done.stderr, done.stderr.decode()
    assert done.returncode == code, (arguments, done.returncode, done.stdout, done.stderr)
    assert (done.stderr == b"") == (code in (OK, NOT_FOUND) or (arguments[0] == "txn" and code == FAILED)), done.stderr
    assert len(done.stderr.splitlines()) <= 1, done.stderr.decode()
    return done.stdout


def surely_not_done(where: Cluster, *arguments: str) -> None:
    """Exit code 4, sooner or later: an attempt that is under way when the time ends may not know (5), but is refused
    all the same.
    """
    environment = {"RAFTKV_ENDPOINTS": where.endpoints}
    wait_until(lambda: run_raftkv(*arguments, environment=environment).returncode == NOT_DONE, "exit code 4")


def document(where: Cluster | str, *arguments: str, code: int = OK) -> Any:
    return json.loads(raftkv(where, *arguments, "-o", "json", code=code))


def test_put_get_del(healthy):
    """The verbs of the first minute. tests/contract/cli has their options and formats."""
    assert raftkv(healthy, "put", "simple", "value") == b"OK\n"
    assert raftkv(healthy, "get", "simple") == b"value\n"
    assert raftkv(healthy, "txn", standard_input=b"\nget simple\n") == b"SUCCESS\nsimple\nvalue\n"
    assert raftkv(healthy, "del", "simple") == b"1\n"
    assert raftkv(healthy, "get", "simple", code=NOT_FOUND) == b""
    assert raftkv(healthy, "del", "simple", code=NOT_FOUND) == b"0\n"


def test_history_and_its_end(healthy, kv):
    """Reading the past, compacting it, and the two errors, which name the revisions."""
    first = kv.put("past", "1").revision
    second = document(healthy, "put", "past", "2")["revision"]
    assert raftkv(healthy, "get", "past", "--rev", str(first)) == b"1\n"
    assert document(healthy, "compact", str(second)) == {"compacted": second, "revision": second}
    for node in healthy.nodes:
        done = run_raftkv("get", "past", "--rev", str(first), environment={"RAFTKV_ENDPOINTS": node.client_endpoint})
        assert (done.returncode, done.stdout) == (FAILED, b"")
        assert mentions(done.stderr, "compacted:", str(first), str(second))
    assert raftkv(healthy, "get", "past", "--rev", str(second)) == b"2\n"
    raftkv(healthy, "get", "past", "--rev", str(second + 1000), code=FAILED)
    raftkv(healthy, "compact", str(second), code=FAILED)
    raftkv(healthy, "compact", str(second + 1000), code=FAILED)


def test_value_from_standard_input_is_kept_as_it_is(healthy):
    """Every byte, no newline added or taken, up to the largest value."""
    value = bytes(range(256)) + b"\n\n"
    raftkv(healthy, "put", "binary", "-", standard_input=value)
    assert raftkv(healthy, "get", "binary") == value + b"\n"
    largest = b"\xff" * 1024 * 1024
    raftkv(healthy, "put", "largest", "-", standard_input=largest)
    assert raftkv(healthy, "get", "largest") == largest + b"\n"
    code, _, error = raftkv_(healthy, "put", "huge", "-", stdin=largest + b"x")
    assert (code, "value_too_large" in error) == (FAILED, True)
    raftkv(healthy, "get", "huge", code=NOT_FOUND)
    raftkv(healthy, "put", "empty", "-")
    assert raftkv(healthy, "get", "empty") == b"\n"


def test_more_keys_than_one_reply_holds(healthy):
    """6 MB of values: the range is cut by the member and paged by the client."""
    with healthy.leader().connect() as connection:
        for number in range(60):
            connection.put(b"paged/%03d" % number, b"x" * 100_000)
    listed = raftkv(healthy, "get", "paged/", "--prefix").splitlines()
    assert listed[::2] == [b"paged/%03d" % number for number in range(60)]
    assert {len(value) for value in listed[1::2]} == {100_000}


def test_any_member_will_do(healthy, kv):
    """Each endpoint alone: a follower redirects to an address that is not in the list."""
    for node in healthy.nodes:
        raftkv(node.client_endpoint, "put", f"via/{node.name}", node.name)
        assert kv.get(f"via/{node.name}") == node.name.encode()


def test_status_of_all_members(healthy):
    """One object per member with the fields that scripts use, and one leader that all name."""
    members = document(healthy, "status")
    fields = {
        "name", "id", "endpoint", "role", "term", "leader", "commit_index", "applied_index", "revision",
        "db_size_bytes", "version", "build", "errors",
    }  # fmt: skip
    assert all(fields <= set(member) for member in members), members
    assert {member["name"] for member in members} == {"n1", "n2", "n3"}
    assert sorted(member["role"] for member in members) == ["follower", "follower", "leader"]
    assert len({member["term"] for member in members}) == 1
    assert len({json.dumps(member["leader"]) for member in members}) == 1
    assert all(member["errors"] == [] for member in members)


def test_status_and_health_with_unreachable_members(healthy):
    """`status` lists them as such and exits with 0 as long as anybody answers; `health` with 1 as soon as one does not.

    With nobody there both say 4.
    """
    raftkv(healthy, "health")
    dead = healthy.followers()[0]
    dead.kill()
    members = {member["endpoint"]: member for member in document(healthy, "status")}
    assert members[dead.client_endpoint]["role"] == "unreachable"
    assert members[dead.client_endpoint]["errors"]
    assert [member["role"] for member in members.values()].count("leader") == 1
    assert run_raftkv("health", "--endpoints", healthy.endpoints).returncode == FAILED
    for node in healthy.nodes:
        node.kill()
    done = run_raftkv("status", "-o", "json", environment={"RAFTKV_ENDPOINTS": healthy.endpoints})
    assert done.returncode == NOT_DONE, done
    assert [member["role"] for member in json.loads(done.stdout)] == ["unreachable"] * 3
    assert run_raftkv("health", "--endpoints", healthy.endpoints).returncode == NOT_DONE


def test_health_checks_unrelated_clusters_of_one_name_together(healthy, make_cluster):
    """Production and staging often have the default name."""
    staging = make_cluster(size=1).start()
    done = run_raftkv("health", "--endpoints", f"{healthy.endpoints},{staging.endpoints}")
    assert (done.returncode, done.stdout.count(b" healthy ("), done.stderr) == (0, len(healthy.nodes) + 1, b"")


def test_without_a_quorum(healthy, kv):
    """Two of three are dead: reads and new writes surely did nothing; stale reads are served where they land."""
    kv.put("kept", "1")
    survivor = healthy.nodes[0]
    healthy.wait_applied_equal()
    for node in healthy.others(survivor):
        node.kill()

    def follows_nobody() -> bool:
        status = survivor.status()
        return status is not None and not status["leader_id"]

    wait_until(
        follows_nobody, "the survivor to see that it is alone"
    )  # until then a leader takes writes, and cannot finish them
    raftkv(healthy, "get", "kept", "--timeout", "1", code=NOT_DONE)
    assert raftkv_(healthy, "lock", "alone", "--timeout", "1", "--", "true")[0] == NOT_DONE
    surely_not_done(healthy, "put", "kept", "2", "--timeout", "1")
    assert raftkv(survivor.client_endpoint, "get", "kept", "--stale") == b"1\n"
    for node in healthy.others(survivor):
        node.start()
    healthy.wait_ready()
    assert kv.get("kept") == b"1"


def test_put_that_nobody_can_finish_is_honest(make_cluster):
    """The followers stand still when it arrives: 5, and the value may be there or not; never 0 or 4.

    Ctrl-C ends it at once, without a traceback.
    """
    cluster = make_cluster()
    leader = cluster["n1"]
    # It stays leader until the puts have arrived, however slowly their processes start. The others elect as fast as
    # ever.
    leader.environment["RAFTKV_ELECTION_TIMEOUT_MS"] = "60000"
    cluster.start()
    with Client(cluster.endpoints) as kv:
        move_leader(kv, leader.name)
    for node in cluster.others(leader):
        node.pause()
    raftkv(leader.client_endpoint, "put", "uncertain", "1", "--timeout", "1", code=UNKNOWN)
    interrupted = Process(
        [*RAFTKV, "put", "key", "value", "--timeout", "60", "--endpoints", leader.client_endpoint],
        cluster.directory / "put.log",
    )
    try:
        wait_until(lambda: has_connection_to(interrupted.pid, leader.client_endpoint), "the put to be under way")
        interrupted.send(signal.SIGINT)
        assert interrupted.wait_exit() in (UNKNOWN, INTERRUPTED)
        assert "Traceback" not in interrupted.log_text()
    finally:
        interrupted.kill()
    for node in cluster.others(leader):
        node.resume()
    cluster.wait_ready()
    found = run_raftkv("get", "uncertain", environment={"RAFTKV_ENDPOINTS": cluster.endpoints})
    assert (found.returncode, found.stdout) in ((OK, b"1\n"), (NOT_FOUND, b""))


def has_connection_to(pid: int, endpoint: str) -> bool:
    """Whether the process has an established TCP connection to the endpoint's port, from /proc."""
    port = int(endpoint.rpartition(":")[2])
    with open(f"/proc/{pid}/net/tcp") as table:  # of all processes of the network namespace
        rows = [line.split() for line in table][1:]
    sockets = {f"socket:[{row[9]}]" for row in rows if int(row[2].rpartition(":")[2], 16) == port and row[3] == "01"}
    for descriptor in os.listdir(f"/proc/{pid}/fd"):
        with suppress(FileNotFoundError):  # closed meanwhile
            if os.readlink(f"/proc/{pid}/fd/{descriptor}") in sockets:
                return True
    return False


@pytest.mark.parametrize("arguments", [("get", "key"), ("put", "key", "1")])
def test_a_command_times_out_as_not_done_when_no_server_answers(closed_address, arguments):
    """Or a server that takes connections and says nothing: the deadline holds, and a put was surely not done."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for endpoint in (closed_address, f"127.0.0.1:{silent.getsockname()[1]}"):
            done = run_raftkv(*arguments, "--timeout", "0.3", environment={"RAFTKV_ENDPOINTS": endpoint})
            assert (done.returncode, b"within 0.3 s" in done.stderr) == (NOT_DONE, True), done.stderr


def test_other_cluster_is_refused(healthy):
    """Pinned to production, pointed at dev: refused with both names, nothing written."""
    done = run_raftkv("put", "pinned", "1", "--cluster-name", "production", "--endpoints", healthy.endpoints)
    assert done.returncode == FAILED, done
    assert b"production" in done.stderr
    assert CLUSTER_NAME.encode() in done.stderr
    raftkv(healthy, "get", "pinned", code=NOT_FOUND)
    raftkv(healthy, "put", "pinned", "1", RAFTKV_CLUSTER_NAME=CLUSTER_NAME)


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["put", "k" * 20_000, "v"], FAILED),
        (["get", "k", "--timeout", "nan"], USAGE),
        (["get", "k", "--rev", "999999999"], FAILED),
        (["move-leader", "nobody"], FAILED),
    ],
    ids=lambda value: " ".join(value)[:40] if isinstance(value, list) else str(value),
)
def test_bad_input(healthy, arguments, code):
    """One line on stderr that says what and where; exit code 1 or 2; nothing changed.

    The unit tests have all that needs no member.
    """
    with healthy.leader().connect() as connection:
        before = connection.status()["revision"]
        done = run_raftkv(*arguments, environment={"RAFTKV_ENDPOINTS": healthy.endpoints})
        assert done.returncode == code, done
        assert done.stdout == b""
        assert len(done.stderr.splitlines()) == 1, done.stderr.decode()
        assert b"Traceback" not in done.stderr
        assert connection.status()["revision"] == before


def test_move_leader(healthy):
    """To the member that was named."""
    target = healthy.followers()[0]

    def is_moved() -> bool:
        """Or the target was too slow: then nothing has changed."""
        done = run_raftkv("move-leader", target.name, environment={"RAFTKV_ENDPOINTS": healthy.endpoints})
        assert (done.returncode, done.stderr) == (OK, b"") or is_too_slow(done.stderr.decode()), done
        return done.returncode == OK

    wait_until(is_moved, "the target to become the leader", deadline_s=MOVE_DEADLINE_S)
    assert healthy.leader() is target


def test_changes_without_a_result_print_json(healthy):
    """One after the other: some need what an earlier one has made."""
    for line in (
        *("barrier close j", "barrier open j", "barrier open j", "semaphore j --resize 2"),
        *("pool create j gpu=1", "pool set j gpu=2", "pool delete j"),
        *("role add j", "role grant-permission j read k", "role revoke-permission j k", "user add j:pw"),
        *("user grant-role j j", "user revoke-role j j", "user delete j", "role delete j"),
        *("job submit x --id j", "job cancel j", "job remove j"),
    ):
        code, out, error = raftkv_(healthy, *line.split(), "-o", "json")
        assert (code, error) == (0, ""), line
        assert json.loads(out).get("ok", True), line


@pytest.mark.parametrize("verb", ["watch piped", "job watch piped", "elect piped --listen"])
def test_a_verb_that_prints_changes_ends_with_its_reader(healthy, kv, verb):
    """As `tail -f`: not only with the next change."""
    with kv.jobs("jobs") as jobs:
        jobs.submit("", job_id="piped")
        if verb.startswith("elect"):
            kv.election("piped").campaign("me")
        revision = ["--rev", str(kv.put("piped", "1").revision)] if verb == "watch piped" else []
        words = [*RAFTKV, *verb.split(), *revision]
        environment = raftkv_environment({"RAFTKV_ENDPOINTS": healthy.endpoints})
        with subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            process.stdout.readline()
            process.stdout.close()
            assert process.wait(30) == 141
            assert process.stderr.read() == b""


def test_output_into_a_closed_pipe(healthy, kv):
    """`raftkv get --prefix | head -1` ends without a word."""
    kv.put("pipe/1", b"x" * 500_000)
    command = " ".join([*RAFTKV, "get", "pipe/1", "--endpoints", healthy.endpoints, "| head -c 1 > /dev/null"])
    piped = subprocess.run(
        ["sh", "-c", command], capture_output=True, env=raftkv_environment(), timeout=20, check=False
    )
    assert piped.stderr == b""


def test_an_interrupted_bench_prints_what_it_measured(healthy):
    with subprocess.Popen(
        [*RAFTKV, "bench", "put", "--seconds", "100", "--processes", "2", "--endpoints", healthy.endpoints],
        env=raftkv_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as bench:
        assert "ops/s" in bench.stderr.readline()
        bench.send_signal(signal.SIGINT)
        printed, _ = bench.communicate(timeout=60)
    assert bench.returncode == 130
    assert re.match(r"put: [1-9][0-9,]* operations", printed)


def test_bench_reports_its_figures(healthy):
    """A short one: operations per second and percentiles, exit code 0."""
    for verb in ("put", "get"):
        output = raftkv(
            *(healthy, "bench", verb, "--in-flight", "8", "--seconds", "0.5", "--value-bytes", "64"),
            *("--keys", "100", "-o", "json"),
        )
        figures = json.loads(output)
        assert figures["ops_per_second"] > 0, figures
