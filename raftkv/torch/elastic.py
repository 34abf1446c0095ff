"""The torchrun backend: `torchrun --rdzv-backend=raftkv --rdzv-endpoint=a:2379,b:2379 --rdzv-id=RUN`.

With `etcd://` before the endpoints, the same runs on an etcd cluster.
"""

import os
import socket
import threading
from contextlib import suppress
from typing import Callable, Final
from weakref import WeakSet

from torch.distributed.elastic.rendezvous.api import RendezvousHandler, RendezvousParameters, RendezvousStateError

from raftkv.api.threads_client import Client
from raftkv.client.options import DEFAULT_ENDPOINTS
from raftkv.common.printable import printable
from raftkv.errors import ConfigError, RaftKVError
from raftkv.rendezvous.torchrun.settings import Settings
from raftkv.torch import agent_hooks, launcher
from raftkv.torch.agent_exit import without_traceback
from raftkv.torch.handler import NAME, RaftKVRendezvousHandler, log
from raftkv.torch.rdzv_conf import WHERE, read_conf
from raftkv.torch.url import ADDRESS_VARIABLE

_handlers: Final[WeakSet[RaftKVRendezvousHandler]] = WeakSet()


def create(params: RendezvousParameters) -> RendezvousHandler:
    """Make the handler for torchrun. Raises ConfigError and RendezvousStateError."""
    agent_hooks.install()
    _end_interrupted()
    endpoints = params.endpoint or DEFAULT_ENDPOINTS  # with these, a client reads RAFTKV_ENDPOINTS and the like
    base = Settings(params.run_id, params.min_nodes, params.max_nodes, params.local_addr or socket.getfqdn())
    try:
        conf = read_conf(params.config, endpoints, base)
    except ConfigError as error:
        raise without_traceback(error) from None
    if conf.unused:
        log(f"{WHERE}: {printable(', '.join(conf.unused))}: not used, because only other backends need that")
    if conf.is_on_etcd:
        _start_grpc_for_forks()
    try:
        handler = RaftKVRendezvousHandler(Client(endpoints, **conf.client), conf)
    except RaftKVError as error:
        raise without_traceback(RendezvousStateError(f"{NAME} rendezvous: {error}")) from error
    _handlers.add(handler)
    os.environ[ADDRESS_VARIABLE] = params.local_addr or ""  # workers inherit the agent's variables
    return handler


def _start_grpc_for_forks() -> None:
    """Turn off gRPC's fork handlers. They crash the child if a stream is open when the agent forks its workers.

    gRPC reads the variable only once, when it starts. So it is removed again, and the workers do not inherit it.
    """
    name = "GRPC_ENABLE_FORK_SUPPORT"
    if name in os.environ:
        return
    os.environ[name] = "0"
    try:
        with suppress(ImportError):  # the client reports later what to install
            import grpc

            grpc.insecure_channel("127.0.0.1:0").close()  # starts gRPC; a channel connects only for a call
    finally:
        del os.environ[name]


def _end_interrupted() -> None:
    """Make the earlier handlers of this thread leave their runs.

    An agent runs in the thread in which it joined. If that thread creates another handler, the earlier agent was
    interrupted, as happens in a notebook.
    """
    for handler in list(_handlers):
        if handler.thread is threading.current_thread():
            _handlers.discard(handler)
            handler.leave()


def entry() -> Callable[[RendezvousParameters], RendezvousHandler]:
    """The entry point for installations whose package metadata names this module instead of torchrun.py."""
    launcher.prepare()
    return create


__all__ = ["RaftKVRendezvousHandler", "create", "entry"]
