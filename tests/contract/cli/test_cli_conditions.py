"""--ttl, --if-absent and --if-revision of `put` and `del`."""

import pytest

from tests.contract.cli.exit_codes import FAILED, OK, USAGE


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
        "put k v --ttl 5 --lease 7",
        "put k v --if-absent --if-revision 2",
        "del k --prefix --if-revision 2",
    ],
)
def test_contradictions_are_refused(cli, recording_cluster, words):
    assert cli(*words.split()).code == USAGE
