"""`raftkv lease` and `put --lease` against a cluster in memory: output, requests and exit codes."""

from typing import Any

import pytest

from raftkv.errors import NoQuorum
from raftkv_cli.commands import lease as verb
from raftkv_cli.output import lease_name
from raftkv_cli.spec import parse_lease

OK, FAILED, USAGE, NOT_FOUND, NOT_DONE, INTERRUPTED = 0, 1, 2, 3, 4, 130
ID = "000000000000007b"


@pytest.fixture
def recording_cluster(recording_cluster, monkeypatch):
    """A lease that is granted has the id ID, two keys, and 1.5 s less."""
    monkeypatch.setattr("raftkv.testing.cluster.STEP_S", 0.0)

    def grant(ttl: float) -> Any:
        lease = recording_cluster.kv.lease_grant(ttl, lease_id=0x7B)
        for key in (b"a", b"\xff"):
            recording_cluster.kv.put(key, "", lease=lease)
        recording_cluster.advance(1.5)
        return lease

    recording_cluster.instead["lease_grant"] = grant
    return recording_cluster


def test_a_lease_from_grant_to_revoke(cli, recording_cluster):
    assert cli("lease", "grant", "60") == (OK, f"{ID}\n".encode(), "")
    assert cli("lease", "list").stdout == f"{ID}\n".encode()
    assert cli("lease", "ttl", ID).stdout == b"58.5\n"
    assert cli("lease", "ttl", "7b", "--keys").stdout == b"58.5\na\n\xff\n"
    assert cli("lease", "keep-alive", ID, "--once").stdout == f"{ID} 60\n".encode()
    assert cli("lease", "revoke", ID) == (OK, b"OK\n", "")
    assert cli("lease", "list") == (OK, b"", "")


def test_json(cli, recording_cluster):
    named = {"id": ID, "lease": 123}
    assert cli("lease", "grant", "60", "-o", "json").document == {**named, "ttl": 60.0}
    assert cli("lease", "list", "-o", "json").document == [named]
    assert cli("lease", "ttl", ID, "-o", "json").document == {**named, "remaining": 58.5, "ttl": 60.0}
    assert cli("lease", "ttl", ID, "--keys", "-o", "json").document["keys"] == [{"key": "a"}, {"key_b64": "/w=="}]
    assert cli("lease", "keep-alive", ID, "--once", "-o", "json").document == {**named, "ttl": 60.0}
    assert cli("lease", "revoke", ID, "-o", "json").document == {**named, "deleted": 2}


def test_tables(cli, recording_cluster):
    assert cli("lease", "grant", "60", "-o", "table").stdout.split() == [b"ID", b"TTL", ID.encode(), b"60"]
    assert cli("lease", "ttl", ID, "--keys", "-o", "table").stdout.splitlines()[1].split()[:3] == [
        ID.encode(),
        b"58.5",
        b"60",
    ]
    assert cli("lease", "list", "-o", "table").stdout.split() == [b"ID", ID.encode()]
    assert cli("lease", "revoke", ID, "-o", "table").stdout.split()[-1] == b"2"


@pytest.mark.parametrize("action", ["revoke", "ttl", "keep-alive"])
def test_a_lease_that_does_not_exist(cli, recording_cluster, action):
    result = cli("lease", action, "ff")
    assert result.code == NOT_FOUND
    assert result.stderr.startswith("raftkv lease: lease_not_found: ")
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("grant",), "grant needs TTL: seconds"),
        (("grant", "soon"), "TTL 'soon' is not a number of seconds above 0"),
        (("grant", "-1"), "-1"),
        (("grant", "nan"), "TTL 'nan' is not a number"),
        (("grant", "inf"), "TTL 'inf' is not a number"),
        (("revoke",), "revoke needs ID: id of the lease"),
        (("ttl", "xyz"), "ID 'xyz' is not a lease id in hexadecimal"),
        (("ttl", "1" * 17), "at most 16 hexadecimal digits"),
        (("ttl", "0"), "at most 16 hexadecimal digits"),
        (("list", "7b"), "list takes no arguments"),
        (("keepalive", "7b"), "did you mean"),
        (("ttl", "7b", "--once"), "--once is not an option of ttl, but of keep-alive"),
        (("grant", "60", "--keys"), "--keys is not an option of grant, but of ttl"),
        ((), "ACTION"),
    ],
)
def test_bad_input_is_one_line_and_sends_no_request(bad_usage, words, text):
    assert text in bad_usage("lease", *words)


def test_put_with_a_lease(cli, recording_cluster):
    cli("lease", "grant", "9")
    assert cli("put", "k", "v", "--lease", ID).code == OK
    assert recording_cluster.kv.get_kv("k").lease == 0x7B
    assert cli("put", "k", "v", "--lease", "zz").code == USAGE


def test_ids_are_read_as_they_are_shown():
    for lease_id in (1, 2**63 - 1, -1, -(2**63)):
        assert parse_lease(lease_name(lease_id)) == lease_id


def test_keep_alive_continues_until_the_lease_has_ended(cli, recording_cluster, monkeypatch):
    cli("lease", "grant", "9")
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 3:
            recording_cluster.end_lease(0x7B)

    monkeypatch.setattr(verb, "sleep", pause)
    result = cli("lease", "keep-alive", ID)
    assert (result.code, result.stdout) == (NOT_FOUND, f"{ID} 9\n".encode() * 3)
    assert pauses == [3.0, 3.0, 3.0]


def test_keep_alive_survives_a_short_outage_and_ends_on_ctrl_c(cli, recording_cluster, monkeypatch):
    calls: list[int] = []

    def renew(lease_id: int) -> float:
        calls.append(lease_id)
        if len(calls) == 1:
            return 9.0
        if len(calls) == 4:
            raise KeyboardInterrupt
        raise NoQuorum

    recording_cluster.instead["lease_keep_alive_once"] = renew
    monkeypatch.setattr(verb, "sleep", lambda seconds: None)
    assert cli("lease", "keep-alive", ID).code == INTERRUPTED
    assert len(calls) == 4


def test_keep_alive_fails_when_the_lease_may_have_expired(cli, recording_cluster, monkeypatch):
    recording_cluster.error = NoQuorum()
    assert cli("lease", "keep-alive", ID).code == NOT_DONE


@pytest.mark.parametrize("lease", [0x4EB2279CB036AE4C, 0x10, 0x1234567890123456, 1234567890123456])
def test_txn_reads_a_lease_id_as_it_is_printed_and_as_a_decimal_number(cli, recording_cluster, lease):
    recording_cluster.kv.put("k", "v", lease=recording_cluster.kv.lease_grant(60, lease_id=lease).id)
    for text, code in ((cli("lease", "list").stdout.decode().strip(), 0), (lease, 0), (f"{lease + 1:016x}", 1)):
        assert cli("txn", stdin=f'lease("k") = "{text}"\n\nget k\n'.encode()).code == code
