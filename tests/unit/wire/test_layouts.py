"""The views name the fields of the lists that clients really build, and `walk` finds every nested operation."""

import pytest

from raftkv.client.sansio.denial import with_subject
from raftkv.errors import PermissionDenied
from raftkv.wire import builders, layouts
from raftkv.wire.commands import GUARDED, OK, RESERVED, unwrap, walk

INNER = builders.txn([], [builders.put(b"b", b"")], [builders.delete(b"c")])
OUTER = builders.txn([], [builders.put(b"a", b""), INNER], [builders.range_(b"d")])
WRAPPED = [OUTER, [GUARDED, 0, [[b"lock", 1]], OUTER], [RESERVED, 0, OUTER]]


@pytest.mark.parametrize(
    ("layout", "build", "fields"),
    [
        (layouts.PutCommand, builders.put, {"key": b"k", "value": b"v", "lease": 7}),
        (layouts.TxnCommand, builders.txn, {"compares": [], "success": [INNER], "failure": [OUTER]}),
        (layouts.LeaseGrantCommand, builders.lease_grant, {"ttl_ms": 7}),
        (layouts.WatchCommand, builders.watch, {"key": b"a", "range_end": b"b"}),
        (
            layouts.RangeCommand,
            builders.range_,
            {
                "key": b"a",
                "range_end": b"b",
                "limit": 5,
                "revision": 6,
                "sort_order": 1,
                "sort_target": 2,
                "max_create": 7,
            },
        ),
    ],
)
def test_a_view_reads_what_a_builder_has_written(layout, build, fields):
    command = layout(*build(**fields))
    assert {name: getattr(command, name) for name in fields} == fields


def test_the_view_of_an_answer_ignores_the_fields_of_a_newer_member():
    assert layouts.view(layouts.NumberAnswer, [OK, 3, 42, "new"]).number == 42


@pytest.mark.parametrize("command", WRAPPED)
def test_walk_lists_both_branches_depth_first(command):
    assert unwrap(command) is OUTER
    inside = [builders.put(b"b", b""), builders.delete(b"c")]
    assert walk(command) == [OUTER, builders.put(b"a", b""), INNER, *inside, builders.range_(b"d")]


@pytest.mark.parametrize("command", WRAPPED)
def test_a_denied_transaction_names_its_keys_however_it_is_wrapped(command):
    assert with_subject(PermissionDenied(), command, "ann").message.endswith("on 'a', 'b', 'c' and 1 more")
