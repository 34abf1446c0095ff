"""A process group of gloo beside the program's own. It needs no GPU, and once it exists, neither store nor cluster."""

import weakref
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from raftkv.torch.gloo_interface import INTERFACE_VARIABLE, choose_interface


class SideGroup:
    """All ranks call `sum` equally often, each from one thread at a time. The first call makes the group."""

    def __init__(self) -> None:
        self._reference: weakref.ref[Any] | None = None
        """It is weak, so that the group ends with `destroy_process_group()`. Otherwise gloo can abort at the exit."""
        self._world: weakref.ref[Any] | None = None
        """The default group that the group belongs to."""

    def sum(self, *numbers: int, timeout: timedelta | None = None) -> list[int]:
        """Add up the numbers of all ranks. Without a default group, this process is the only rank.

        Raises RuntimeError if a rank is lost, or has not called this within `timeout` or that of the default group.
        """
        if not dist.is_initialized() or dist.get_world_size() == 1:
            return list(numbers)
        if (group := self._group()) is None:
            group = _new_group()
            self._reference = weakref.ref(group)
            self._world = weakref.ref(dist.group.WORLD)
        sums = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        options = dist.AllreduceOptions()
        if timeout is not None:
            options.timeout = timeout
        group.allreduce([sums], options).wait()
        return list(sums.tolist())

    def close(self) -> None:
        """End the group. The next `sum` makes a new one."""
        if (group := self._group()) is not None:
            dist.destroy_process_group(group)
        self._reference = None

    def _group(self) -> Any:
        if self._reference is None or self._world is None or not dist.is_initialized():
            return None
        return self._reference() if self._world() is dist.group.WORLD else None


def _new_group() -> Any:
    choose_interface(dist.get_world_size())
    try:
        return dist.new_group(backend="gloo", timeout=_timeout_of(dist.group.WORLD))
    except RuntimeError as error:
        advice = f"If no rank has failed, set {INTERFACE_VARIABLE} to the interface at which the hosts reach each other"
        error.args = (
            f"raftkv cannot create its Gloo process group, which it needs even if the training uses NCCL: {error}. "
            f"{advice}",
        )
        raise


def _timeout_of(group: Any) -> timedelta | None:
    """A rank waits here as long as in the program's own collectives. torch has no public way to ask for that."""
    with suppress(AttributeError, RuntimeError, ValueError):
        timeouts: list[timedelta] = [group._get_backend(device).options._timeout for device in group._device_types]
        return max(timeouts)
    return None
