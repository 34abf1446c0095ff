"""Prevents two workers on one host from using the same name in one cluster, or the same GPU.

A guard is a socket that is bound to a name in Linux's abstract namespace, and never listens. Unlike a lock file, the
name is shared by all users, needs no directory, and disappears when the last process closes the socket. On other
systems there are no guards.
"""

import asyncio
import errno
import socket
import sys
from contextlib import ExitStack
from hashlib import blake2b
from typing import Final, Iterable, Mapping

from raftkv.client.results import Member
from raftkv_cli.exit_codes import Failed

TRIES: Final = 20
PAUSE_SECONDS: Final = 0.05
"""The pause between tries. A worker that was just stopped, or its last supervisor, may need a moment to exit."""


def guards_of(members: Iterable[Member], name: str, gpus: Mapping[str, str]) -> dict[str, str]:
    """Maps the name of each guard that a worker needs to the error message for when the guard is taken.

    `gpus` maps the UUID of each GPU to its device name.
    """
    ending = "or the jobs of a killed worker are still stopping"
    same_name = (
        f"another worker named {name} runs on this host, {ending}: stop that worker, or give this one its own --name"
    )
    # There is one guard for each member: two workers use the same cluster if they have a member in common, whatever
    # their endpoints are.
    found = {f"name {each.name} {each.peer_address} {each.address} {name}": same_name for each in members}
    for uuid, device in gpus.items():
        found[f"gpu {uuid}"] = (
            f"another worker on this host has GPU {device}, {ending}: stop that worker, or give each worker its own "
            "CUDA_VISIBLE_DEVICES. One worker can serve several queues, as --queue A,B"
        )
    return found


async def take(guards: Mapping[str, str], opened: ExitStack) -> list[int]:
    """Binds all guards, and returns their descriptors, which `opened` closes. Raises Failed if one is taken."""
    if not sys.platform.startswith("linux"):
        return []
    return [await _take(what, refusal, opened) for what, refusal in guards.items()]


async def _take(what: str, refusal: str, opened: ExitStack) -> int:
    address = f"\0raftkv-worker-{blake2b(what.encode(), digest_size=16).hexdigest()}"
    guard = opened.enter_context(socket.socket(socket.AF_UNIX))
    for _ in range(TRIES):
        try:
            guard.bind(address)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise Failed(f"cannot find out whether another worker runs on this host: {error.strerror}") from None
            await asyncio.sleep(PAUSE_SECONDS)
        else:
            return guard.fileno()
    raise Failed(refusal)
