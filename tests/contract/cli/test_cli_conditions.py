"""The expiry of keys and the conditions of `put` and `del`."""

import pytest

from tests.contract.cli.exit_codes import FAILED, NOT_FOUND, OK, USAGE


@pytest.mark.parametrize("words", ["put k w --if-absent", "put k w --if-revision 9 --ttl 5", "del k --if-revision 9"])
def test_a_failed_condition_names_the_revision(cli, recording_cluster, words):
    assert cli("put", "k", "v", "--if-absent").code == OK
    code, printed, error = cli(*words.split())
    assert (code, printed, recording_cluster.kv.get("k"), recording_cluster.kv.leases()) == (FAILED, b"", b"v", [])
    assert "has revision 2" in error


def test_conditions_combine_with_ttl_and_guard(cli, recording_cluster):
    cli("put", "owner", "me")
    assert cli("put", "k", "v", "--ttl", "7d", "--if-revision", "0", "--guard", "owner:2").code == OK
    assert recording_cluster.kv.leases() == [recording_cluster.kv.get_kv("k").lease]
    code, _, error = cli("del", "k", "--if-revision", "3", "--guard", "owner:1")
    assert code == FAILED
    assert "'owner'" in error
    assert cli("del", "k", "--if-revision", "3", "--guard", "owner:2") == (OK, b"1\n", "")


@pytest.mark.parametrize(
    "words",
    [
        "put k v --ttl 0",
        "put k v --ttl 1h30",
        "put k v --ttl 5ms",
        "put k v --ttl 1m1h",
        "put k --ttl 5",
        "put k v --keep-value",
        "put k --keep-value --if-absent",
        "put k v -E 9",
        "del k -E 9",
        "get k --ttl --prefix",
        "get k --ttl --stale",
        "put k v --ttl 5 --lease 7",
        "put k v --if-absent --if-revision 2",
        "del k --prefix --if-revision 2",
    ],
)
def test_contradictions_are_refused(cli, recording_cluster, words):
    assert cli(*words.split()).code == USAGE


@pytest.mark.parametrize(
    "words", ["put k w --if-absent", "put k --keep-value --if-revision 9", "del k --if-revision 9"]
)
def test_a_failed_condition_differs_from_a_refusal(cli, recording_cluster, words):
    assert cli("put", "k", "v", "--if-absent", "-o", "json").document == {"revision": 2, "succeeded": True}
    failed = cli(*words.split(), "-o", "json", "--conflict-exit-code", "0")
    assert (failed.code, failed.document) == (0, {"succeeded": False, "code": "precondition_failed", "mod_revision": 2})
    assert cli(*words.split(), "-E", "9")[:2] == (9, b"")
    assert cli(*words.split(), "-E", "9", "-o", "json", "--guard", "owner:1")[:2] == (FAILED, b"")


def test_the_expiry_is_read_and_set_without_the_value(cli, recording_cluster):
    assert cli("put", "k", "--keep-value", "--ttl", "5").code == cli("get", "k", "--ttl").code == NOT_FOUND
    cli("put", "k", "v")
    assert cli("put", "k", "--keep-value", "--ttl", "1h30m").code == OK
    assert 5300 < float(cli("get", "k", "--ttl").stdout) <= 5400
    assert cli("put", "k", "--keep-value").code == OK
    assert (cli("get", "k").stdout, cli("get", "k", "--ttl").stdout) == (b"v\n", b"inf\n")
    assert cli("get", "k", "--ttl", "-o", "json").document == {"key": "k", "remaining": None}


def test_long_times_have_no_exponent(cli, recording_cluster):
    lease = cli("lease", "grant", "30d1s").stdout.decode().strip()
    assert cli("lease", "keep-alive", lease, "--once").stdout.split()[1] == b"2592001"
    assert cli("lease", "ttl", lease).stdout.startswith(b"259")
    assert b"2592001" in cli("lease", "ttl", lease, "-o", "table").stdout
