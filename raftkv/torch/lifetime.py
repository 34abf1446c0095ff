"""Finds out when torch has finished with the store of an init method.

The program never gets that store, so it cannot close it. And torch does not notify a store written in Python when a
process group is destroyed or RPC is shut down.
"""

import sys
import threading
import time
import weakref
from types import FrameType
from typing import Callable, Final

import torch.distributed as dist

from raftkv.client.process import fork
from raftkv.client.process.private_names import require

RPC_POLL_S: Final = 0.5


def check_torch(caller: str) -> None:
    """Raise MissingExtra if torch lacks a private name that is needed for this function of it."""
    if caller == "init_process_group":
        wanted = {dist.distributed_c10d: "_get_default_store", dist.PrefixStore: "_underlying_non_prefix_store"}
        require("torch", "2.16", wanted)
    elif caller == "init_rpc":
        require("torch", "2.16", {sys.modules["torch.distributed.rpc"]: "_init_counter _is_current_rpc_agent_set"})


def release_after_process_group(store: dist.Store, release: Callable[[], None]) -> None:
    """Call `release` when the default process group on this store is destroyed, or now if there is none."""
    wrapper = dist.distributed_c10d._get_default_store() if dist.is_initialized() else None
    if getattr(wrapper, "_underlying_non_prefix_store", None) is not store:
        release()
        return
    # torch references the wrapper until the group is destroyed. A program that still uses the store references it, too.
    weakref.finalize(wrapper, _in_background, release).atexit = False


def release_after_rpc(init_rpc: FrameType, release: Callable[[], None]) -> None:
    """Call `release` when this call of init_rpc, which is under way, has failed or its agent is shut down."""
    rpc, thread = sys.modules["torch.distributed.rpc"], threading.get_ident()
    number = rpc._init_counter + 1  # init_rpc increments the counter after this point

    def wait() -> None:
        # This has to poll, because no Python object is finalized when the RPC agent shuts down.
        while _is_running(init_rpc, thread) or (rpc._is_current_rpc_agent_set() and rpc._init_counter == number):
            time.sleep(RPC_POLL_S)
        release()

    _in_background(wait)


def _is_running(call: FrameType, thread: int) -> bool:
    frame = sys._current_frames().get(thread)
    while frame is not None and frame is not call:
        frame = frame.f_back
    return frame is call


def _in_background(call: Callable[[], None]) -> None:
    """Run `call` in a new thread. A finalizer can run in any thread, even a thread of the client that `call` closes."""
    fork.new_thread("raftkv-store-release", call).start()
