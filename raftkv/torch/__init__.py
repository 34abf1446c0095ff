"""PyTorch on raftkv: a Store, the `raftkv://` init method, the torchrun backend, and a lighthouse for torchft.

`import raftkv.torch` registers the init method. torchrun finds its backend through an entry point, without an import.
`Checkpoints`, `RaftKVStore`, `rendezvous` and `stoppable` need torch. `Proxy`, which speaks TCPStore's wire protocol,
and `Lighthouse` work without it.
"""

from typing import Any

_HOME = {
    "Checkpoints": "raftkv.torch.checkpoints",
    "RaftKVStore": "raftkv.torch.store",
    "rendezvous": "raftkv.torch.init_method",
    "stoppable": "raftkv.torch.stopping",
    "Proxy": "raftkv.torch.proxy",
    "Lighthouse": "raftkv.torch.lighthouse",
}


def __getattr__(name: str) -> Any:
    from importlib import import_module

    if name in _HOME:
        return getattr(import_module(_HOME[name]), name)
    raise AttributeError(f"module 'raftkv.torch' has no attribute {name!r}")


def _register() -> None:
    try:
        from torch.distributed import is_available
        from torch.distributed.rendezvous import register_rendezvous_handler
    except ImportError:
        return  # the proxy and the lighthouse work without torch
    if is_available():
        from raftkv.torch.init_method import SCHEME, rendezvous

        try:
            register_rendezvous_handler(SCHEME, rendezvous)
        except RuntimeError:
            pass  # it is registered already


_register()

__all__ = ["Checkpoints", "Lighthouse", "Proxy", "RaftKVStore", "rendezvous", "stoppable"]
