"""TLS with a pre-shared key for the connections of a proxy, as torch's TCPStore speaks it from version 2.16.

asyncio's own TLS is too large for a thousand ranks. It allocates 256 KiB for each connection, and it encrypts a whole
answer into a further buffer of that connection, which never shrinks. The transport here lets OpenSSL use the socket
itself. So ranks that read the same addresses share one copy of them, and a closed connection is freed at once.
"""

import asyncio
import socket
import ssl
import struct
from collections import deque
from typing import Final

from raftkv.errors import ConfigError

KEY_VARIABLE: Final = "TORCH_TCPSTORE_TLS_PSK"
"""With this variable, all TCPStores of a process speak TLS with its value as the key."""
KEY_BYTES_MIN: Final = 32  # torch's limits
KEY_BYTES_MAX: Final = 256
HANDSHAKE: Final = 22  # the first byte of a TLS client
HANDSHAKE_S: Final = 60.0
RECORD_BYTES: Final = 16 * 1024
RECORDS_PER_TURN: Final = 4096  # of one connection, in one turn of the event loop
_KEY_REQUIRED: Final = struct.pack("<I", 0x7F4C5352)  # With this answer, torch's error names the variable.


def checked_key(key: str) -> bytes:
    """Encode a key. Raises ConfigError if torch would not accept it."""
    encoded = key.encode(errors="surrogateescape")
    if not KEY_BYTES_MIN <= len(encoded) <= KEY_BYTES_MAX:
        raise ConfigError(
            f"the key in {KEY_VARIABLE} must have {KEY_BYTES_MIN} to {KEY_BYTES_MAX} bytes, not {len(encoded)}: "
            "make one with `openssl rand -hex 32`"
        )
    return encoded


def context_for(key: str) -> ssl.SSLContext:
    """The context has no certificate, so a handshake succeeds only with the key. Raises ConfigError."""
    encoded = checked_key(key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0  # A client that closes with unread tickets would reset the connection, and lose writes.
    context.set_psk_server_callback(lambda _: encoded)
    return context


async def accept(
    connection: socket.socket, context: ssl.SSLContext
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Take over a new connection. Raises OSError, and closes it, unless the client has the key."""
    try:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        async with asyncio.timeout(HANDSHAKE_S):
            await _until_ready(connection)
            if connection.recv(1, socket.MSG_PEEK) != bytes((HANDSHAKE,)):
                connection.recv(RECORD_BYTES)  # Closing with unread bytes would reset the connection.
                connection.send(_KEY_REQUIRED)
                raise ConnectionRefusedError("the client does not speak TLS")
            connection = secured = context.wrap_socket(connection, server_side=True, do_handshake_on_connect=False)
            await _shake_hands(secured)
    except BaseException:
        connection.close()
        raise
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    return reader, asyncio.StreamWriter(_Transport(secured, protocol), protocol, reader, asyncio.get_running_loop())


async def _shake_hands(connection: ssl.SSLSocket) -> None:
    while True:
        try:
            return connection.do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
            to_write = isinstance(error, ssl.SSLWantWriteError)
        await _until_ready(connection, to_write=to_write)


async def _until_ready(connection: socket.socket, *, to_write: bool = False) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    (loop.add_writer if to_write else loop.add_reader)(connection.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        (loop.remove_writer if to_write else loop.remove_reader)(connection.fileno())


class _Transport(asyncio.Transport):
    """The part of a transport that asyncio's streams use. It does not copy what it is given to write."""

    def __init__(self, connection: ssl.SSLSocket, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._connection = connection
        self._protocol: asyncio.Protocol | None = protocol  # None once the connection is closed
        self._unsent: deque[memoryview] = deque()
        self._is_reading = False
        protocol.connection_made(self)
        self.resume_reading()

    def is_closing(self) -> bool:
        return self._protocol is None

    def pause_reading(self) -> None:
        if self._is_reading:
            self._is_reading = False
            self._loop.remove_reader(self._connection.fileno())

    def resume_reading(self) -> None:
        if self._protocol is not None and not self._is_reading:
            self._is_reading = True
            self._loop.add_reader(self._connection.fileno(), self._receive)

    def _receive(self) -> None:
        # Each request of torch is a record of its own. All that have arrived are read now, because a request on another
        # connection must not overtake them. A read takes a whole record, so nothing stays hidden inside OpenSSL.
        for _ in range(RECORDS_PER_TURN):
            if self._protocol is None or not self._is_reading:
                return
            try:
                data = self._connection.recv(RECORD_BYTES)
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
                return
            except OSError:
                data = b""
            if data:
                self._protocol.data_received(data)
            else:
                self.abort()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._protocol is None or not data:
            return
        self._unsent.append(memoryview(data))
        if len(self._unsent) == 1 and not self._send():
            self._protocol.pause_writing()
            self._loop.add_writer(self._connection.fileno(), self._on_writable)

    def _on_writable(self) -> None:
        if self._send() and self._protocol is not None:
            self._loop.remove_writer(self._connection.fileno())
            self._protocol.resume_writing()

    def _send(self) -> bool:
        """Send as much as the socket takes. Returns whether nothing is left."""
        try:
            while self._unsent:
                self._unsent[0] = self._unsent[0][self._connection.send(self._unsent[0]) :]
                if not self._unsent[0]:
                    self._unsent.popleft()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return False
        except OSError:
            self._unsent.clear()  # `_receive` closes the connection, after it has read the client's last writes.
        return True

    def abort(self) -> None:
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            self.pause_reading()
            self._loop.remove_writer(self._connection.fileno())
            self._connection.close()
            self._unsent.clear()
            protocol.connection_lost(None)  # With an error, the reader would drop the requests that it holds.

    close = abort
