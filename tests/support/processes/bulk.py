"""Many puts at little cost: in bursts on one connection, so that neither side waits for the other after each."""

from itertools import islice

from raftkv.wire import commands
from raftkv_jepsen.machines.node import Node


def put_all(node: Node, items, *, burst: int = 50) -> int:
    """Puts keys and values through the leader `node` and returns the last revision.

    A burst that arrives at once is one entry of the log.
    """
    revision, items = 0, iter(items)
    with node.connect(timeout_s=20) as connection:
        while puts := [[commands.PUT, 0, key, value, 0, 0] for key, value in islice(items, burst)]:
            for request_id in connection.send(*puts):
                answer = connection.answer(request_id)
                assert answer[0] == commands.OK, commands.error_of(answer)
                revision = answer[1]
    return revision
