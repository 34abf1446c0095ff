"""The console script, with a fast path for `raftkv get KEY`.

Importing the client takes longer than all the rest of a `get`. So the fast path sends one hand-encoded request to one
member, without TLS or login. On anything unexpected it falls back to main.py, which is safe because a read can be
repeated.
"""

import _socket  # importing `socket` and `msgpack` would take as long as the whole fast path
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any  # importing `typing` would be just as slow

PREFACE_AND_HELLO = b"RKV1\x93\x01\xcd\x03\xe8\x92\x60\x82\xa8protocol\x01\xa6client\xaaraftkv get"
GET = b"\x93\x02\xcd\x03\xe8\x93\x40\x00\xc5"
"""The start of the request [2, 1000 ms, [GET, 0, key]] in msgpack. The key's length (two bytes) and the key follow."""
TIMEOUT_S = 0.25
ANSWERS_BYTES_MAX = 64 * 1024
LENGTHS = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4, 0xDC: 2, 0xDD: 4, 0xDE: 2, 0xDF: 4}
"""The size in bytes of the length field, for each msgpack type byte that is followed by one."""


def entry() -> int:
    """Runs the command line and returns its exit code."""
    value = read_key(sys.argv[2]) if len(sys.argv) == 3 and sys.argv[1] == "get" else None
    if value is None:
        from raftkv_cli.main import entry

        return entry()
    try:
        sys.stdout.buffer.write(value + b"\n")
        sys.stdout.flush()
    except OSError as error:
        from raftkv_cli.main import exit_broken_pipe, exit_os_error

        return exit_broken_pipe() if isinstance(error, BrokenPipeError) else exit_os_error("get", error)
    return 0


def read_key(text: str) -> bytes | None:
    """Returns the value of a key, or None if the caller must fall back to the normal path."""
    has_settings = any(name.startswith("RAFTKV_") and name != "RAFTKV_ENDPOINTS" for name in os.environ)
    if has_settings or not text.isprintable() or text[:1] in ("", "-") or None in (sys.stdout, sys.stderr):
        return None
    endpoints = (os.environ.get("RAFTKV_ENDPOINTS") or "127.0.0.1:2379").split(",")
    host, _, port = endpoints[os.getpid() % len(endpoints)].rpartition(":")
    if not host.replace(".", "").isdecimal():
        return None  # resolving a host name can take seconds
    member = _socket.socket()
    try:
        member.settimeout(TIMEOUT_S)
        member.connect((host, int(port)))
        key = os.fsencode(text)
        member.sendall(PREFACE_AND_HELLO + GET + len(key).to_bytes(2, "big") + key)
        received = b""
        while len(received) < ANSWERS_BYTES_MAX:
            more = member.recv(ANSWERS_BYTES_MAX)
            if not more:
                return None
            received += more
            try:
                greeting, end = decode(received, 0)
                answer, _ = decode(received, end)
            except IndexError:
                continue  # the responses are still incomplete
            found = greeting[0] == 1 and answer[0] == 2 and answer[1][0] == 0 and answer[1][2]
            return found[5] if found else None
    except (OSError, ValueError, TypeError, OverflowError):
        pass
    finally:
        member.close()
    return None


def decode(data: bytes, at: int) -> "tuple[Any, int]":
    """Decodes the msgpack value at offset `at`. Returns the value and the offset after it.

    All numbers are read as unsigned integers. Raises IndexError if the data is incomplete.
    """
    kind, at = data[at], at + 1
    if kind < 0x80 or kind >= 0xE0:
        return kind, at
    if 0xC0 <= kind <= 0xC3:
        return {0xC2: False, 0xC3: True}.get(kind), at
    if 0xCA <= kind <= 0xD3:
        size = 4 if kind == 0xCA else 8 if kind == 0xCB else 1 << (kind & 3)
        return int.from_bytes(data[at : at + size], "big"), at + size
    if kind in LENGTHS:
        length, at = int.from_bytes(data[at : at + LENGTHS[kind]], "big"), at + LENGTHS[kind]
    else:
        length = kind & 0x1F if 0xA0 <= kind < 0xC0 else kind & 0x0F
    if 0xA0 <= kind <= 0xDB and not kind >= 0xDC:
        if at + length > len(data):
            raise IndexError
        return data[at : at + length], at + length
    items = []
    for _ in range(2 * length if kind < 0x90 or kind >= 0xDE else length):
        item, at = decode(data, at)
        items.append(item)
    return items, at
