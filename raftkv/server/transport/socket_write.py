"""Writes to the socket at once instead of at the end of the event loop's iteration.

uvloop delays writes until after its next poll. The poll releases the GIL, and the thread that writes the log may take
it, which delays the write further. To avoid that, data is written to the socket directly. Only the bytes that the
socket does not accept go through the transport.
"""

import asyncio
import os

_NO_SOCKET = -1


def socket_of(transport: asyncio.Transport) -> int:
    """The descriptor for write_now; negative if the transport has none (TLS, tests)."""
    if transport.get_extra_info("sslcontext") is not None:
        return _NO_SOCKET
    sock = transport.get_extra_info("socket")
    return _NO_SOCKET if sock is None else int(sock.fileno())


def write_now(transport: asyncio.Transport, descriptor: int, data: bytes) -> None:
    """Write directly to the socket if the transport's buffer is empty, else to the transport, which reports errors."""
    if descriptor >= 0 and not transport.is_closing() and not transport.get_write_buffer_size():
        try:
            sent = os.write(descriptor, data)
        except OSError:  # The write would block or has failed. `transport.write` below handles both cases.
            sent = 0
        if sent == len(data):
            return
        data = data[sent:]
    transport.write(data)
