"""The write requests of the store proxy."""

import struct

from raftkv.torch import proxy
from tests.unit.torch.proxy_encoding import counted, text


def request(operation, *parts):
    return bytes((operation,)) + b"".join(struct.pack("<q", one) if type(one) is int else text(one) for one in parts)


def number(value):
    return struct.pack("<q", value)


def wait_for(*keys):
    return bytes((proxy.WAIT,)) + counted(keys)


def check(*keys):
    return bytes((proxy.CHECK,)) + counted(keys)


WRITES = [
    (request(proxy.ADD, b"n", 5), number(5)),
    (request(proxy.APPEND, b"a", b"x"), b""),
    (request(proxy.COMPARE_SET, b"a", b"x", b"y"), text(b"y")),
    (request(proxy.QUEUE_PUSH, b"q", b"1") + request(proxy.QUEUE_PUSH, b"q", b"2"), b""),
    (request(proxy.QUEUE_POP, b"q"), number(1) + text(b"1")),
    (request(proxy.QUEUE_LEN, b"q"), number(1)),
    (request(proxy.BARRIER, b"b", 1), b"\0"),
    (wait_for(b"n", b"a"), b"\0"),
    (request(proxy.GET, b"n"), text(b"5")),
]
"""Requests with their answers. Some answer differs if a write is lost or done twice."""
