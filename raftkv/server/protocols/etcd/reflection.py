"""gRPC's server reflection, v1 and v1alpha."""

from collections import deque
from types import ModuleType
from typing import Any, Final

from raftkv.server.protocols.etcd.handlers import RpcCall, RpcError
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.translate.reflection import respond
from raftkv.wire.etcd.statuses import RESOURCE_EXHAUSTED

WAITING_MAX: Final = 64  # At most this many requests are queued while the client does not read the responses.


class Reflection:
    """Handles one stream of gRPC server reflection (it implements RpcHandler). Each request gets one response."""

    def __init__(self, module: ModuleType, server: EtcdServer, call: RpcCall) -> None:
        self._module = module
        self._call = call
        self._waiting: deque[Any] = deque()
        self._is_complete = False

    def on_message(self, message: Any) -> None:
        if len(self._waiting) >= WAITING_MAX:
            raise RpcError(RESOURCE_EXHAUSTED, "too many requests without reading the responses")
        self._waiting.append(message)
        self.on_writable()

    def on_half_close(self) -> None:
        self._is_complete = True
        self.on_writable()

    def on_writable(self) -> None:
        while self._waiting and self._call.takes_messages:
            self._call.reply(respond(self._waiting.popleft(), self._module))
        if self._is_complete and not self._waiting:
            self._call.end()

    def on_abort(self) -> None:
        self._waiting.clear()
