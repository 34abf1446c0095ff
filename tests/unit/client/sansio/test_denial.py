"""The message of a refusal for lack of a permission."""

import pytest

from raftkv.client.sansio.denial import with_subject
from raftkv.errors import KeyNotFound, PermissionDenied
from raftkv.wire import builders
from raftkv.wire.commands import GET, GUARDED, LEASES, PUT, TXN, Command
from raftkv.wire.key_leases import key_lease_id

PUT_A: Command = [PUT, 1, b"a\n", b"v", 0, 0]
LEASED: Command = [PUT, 1, b"b", b"v", 7, 0]
NESTED = [TXN, 0, [], [[PUT, 0, key, b"", 0, 0] for key in (b"b", b"c", b"d")], []]


@pytest.mark.parametrize(
    ("command", "text"),
    [
        (PUT_A, r"user 'ann' has no permission to write 'a\n'"),
        ([GUARDED, 1, [[b"k", 7]], PUT_A], r"user 'ann' has no permission to write 'a\n'"),
        ([GET, 0, b"b"], "user 'ann' has no permission to read 'b'"),
        (
            [TXN, 0, [[0, 0, b"a\n", 0, b""]], [PUT_A], [NESTED]],
            r"user 'ann' has no permission for a transaction on 'a\n', 'b', 'c' and 1 more",
        ),
        ([LEASES, 0], "user 'ann' has no permission for this request"),
    ],
)
def test_a_denial_names_the_user_and_the_key(command, text):
    assert with_subject(PermissionDenied(), command, "ann").message == text


def test_other_errors_stay_as_they_are():
    for error in (KeyNotFound(), PermissionDenied("this operation requires the role root")):
        before = error.message
        assert with_subject(error, PUT_A, "ann").message == before


@pytest.mark.parametrize("command", [LEASED, [TXN, 0, [], [PUT_A], [[TXN, 0, [], [LEASED], []]]]])
def test_the_other_keys_of_a_lease_are_named_as_a_possible_cause(command):
    assert with_subject(PermissionDenied(), command, "ann").message.endswith("all other keys of that lease")


def test_a_denied_put_with_a_ttl_mentions_no_lease():
    command = builders.txn([], [builders.put(b"k", b"v", lease=key_lease_id(b"k", b"abc"))])
    assert with_subject(PermissionDenied(), command, "ann").message == "user 'ann' has no permission to write 'k'"
