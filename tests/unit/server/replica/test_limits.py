"""The limits on what is in progress hold for every kind of request, however it is grouped and wherever it waits."""

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import Overloaded
from raftkv.server.raft.effects import ReadReady
from raftkv.server.replica.groups import SINK_STALLED, Group
from raftkv.wire.commands import PUBLISH_MEMBER
from raftkv.wire.protocol import KEEP_ALIVE
from tests.support.line_count import lines_of
from tests.unit.server.replica.fakes import Bench
from tests.unit.server.replica.response_sinks import ResponseRecorder, get_group, put_group

LIMIT = 10
LIMITS = Limits(pending_writes_max=LIMIT, pending_reads_max=LIMIT)


def keys(count: int) -> list[str]:
    return [f"k{number}" for number in range(count)]


def submit_writes(bench: Bench, sink: ResponseRecorder, count: int) -> None:
    bench.service.submit_writes(put_group(sink, *keys(count)))


def submit_and_propose(bench: Bench, sink: ResponseRecorder, count: int) -> None:
    submit_writes(bench, sink, count)
    bench.step(1)


def forward(bench: Bench, sink: ResponseRecorder, count: int) -> None:
    bench.follow(2)
    bench.service.forward(put_group(sink, *keys(count)))


def read(bench: Bench, sink: ResponseRecorder, count: int) -> None:
    bench.service.submit_reads(get_group(sink, *keys(count)))


def read_and_confirm(bench: Bench, sink: ResponseRecorder, count: int) -> None:
    """Their client does not read its answers."""
    sink.sink_state = SINK_STALLED
    read(bench, sink, count)
    bench.step(1)
    bench.service.on_reads_ready([ReadReady(context, 0) for context in bench.contexts])


def read_now(bench: Bench, sink: ResponseRecorder, count: int) -> None:
    sink.sink_state = SINK_STALLED
    bench.service.read_now(get_group(sink, *keys(count)))


def renew(bench: Bench, sink: ResponseRecorder, count: int) -> None:
    commands = [[KEEP_ALIVE, [lease]] for lease in range(count)]
    bench.service.submit_lease_request(Group(sink, [0] * count, commands, deadline_ms=1_000))


@pytest.mark.parametrize(
    ("submit", "name"),
    [
        (submit_writes, "pending_writes_max"),
        (submit_and_propose, "pending_writes_max"),
        (forward, "pending_writes_max"),
        (read, "pending_reads_max"),
        (read_and_confirm, "pending_reads_max"),
        (read_now, "pending_reads_max"),
        (renew, "pending_reads_max"),
    ],
)
@pytest.mark.parametrize("size", [1, 4, 100])
def test_requests_count_not_groups(submit, name: str, size: int) -> None:
    bench, sink = Bench(LIMITS), ResponseRecorder()
    groups = 2 * LIMIT
    for _ in range(groups):
        submit(bench, sink, size)
    assert groups - sink.ends == LIMIT // size, "as many are accepted as fit"
    assert {type(error) for error in sink.errors} == {Overloaded}
    assert all(name in error.message for error in sink.errors)


def large_group(sink: ResponseRecorder) -> Group:
    return Group(sink, [0], [[0, b"x" * 1_000]], size_bytes=1_000, deadline_ms=1_000)


def test_the_bytes_of_writes_are_limited() -> None:
    bench, sink = Bench(Limits(pending_writes_bytes_max=2_500)), ResponseRecorder()
    for _ in range(4):
        bench.service.submit_writes(put_group(sink, "k", size_bytes=1_000))
    assert ["pending_writes_bytes_max" in error.message for error in sink.errors] == [True, True]


def test_the_bytes_of_forwarded_writes_are_limited_until_they_are_answered() -> None:
    bench, sink = Bench(Limits(pending_writes_bytes_max=2_500)), ResponseRecorder()
    bench.follow(2)
    for _ in range(4):
        bench.service.forward(large_group(sink))
    assert ["pending_writes_bytes_max" in error.message for error in sink.errors] == [True, True]
    bench.service.on_peer_reset(2)
    assert sink.ends == 4
    bench.service.forward(large_group(sink))
    assert sink.ends == 4


def test_writes_of_members_get_through_when_clients_send_too_much() -> None:
    bench, sink, own = Bench(LIMITS), ResponseRecorder(), ResponseRecorder()
    submit_writes(bench, sink, LIMIT)
    record = [PUBLISH_MEMBER, 0, *bench.own_record]
    bench.service.submit_writes(Group(own, [0], [record], size_bytes=100, deadline_ms=1_000))
    assert own.ends == 0


def test_keep_alives_get_through_when_clients_read_too_much_and_the_other_way_round() -> None:
    for first, second in ((read, renew), (renew, read)):
        bench, sink = Bench(LIMITS), ResponseRecorder()
        first(bench, sink, LIMIT)
        second(bench, sink, LIMIT)
        assert sink.ends == 0


def lines_to_expire(kind: str, count: int) -> int:
    class CountedGroup(Group):
        """A search in a list executes a line for each group that it passes."""

        __hash__ = Group.__hash__

        def __eq__(self, other: object) -> bool:
            return self is other

    sink = ResponseRecorder()
    groups = [
        CountedGroup(sink, [0], [[KEEP_ALIVE, [1]]], size_bytes=1, deadline_ms=10 + number % 2)
        for number in range(count)
    ]
    queue = getattr(Bench(Limits(pending_writes_max=count)).service, f"_{kind}")
    add = {
        "write_queue": lambda group: queue.add(group, 0),
        "proposed_writes": lambda group: group is groups[0] and queue.add(1, 1, groups, 0),
        "pending_reads": lambda group: queue.add(group),
        "lessor": lambda group: queue.serve([group], 0),
        "forwarding": lambda group: queue.send(group, 2, 0),
    }[kind]
    for group in groups:
        add(group)
    lines = lines_of(queue.expire, 10)
    assert sink.ends == count // 2
    lines += lines_of(queue.expire, 11)
    assert sink.ends == count
    return lines


@pytest.mark.plain_build
@pytest.mark.parametrize("kind", ["write_queue", "proposed_writes", "pending_reads", "lessor", "forwarding"])
def test_late_requests_end_in_linear_time(kind: str) -> None:
    """A loop over one list that looks each group up in another would do a hundred times the work."""
    assert lines_to_expire(kind, 1000) < 15 * lines_to_expire(kind, 100)
