"""How gRPC reaches members in network namespaces.

The threads of gRPC belong to the process. If other tests have used it, they are in the machine's own namespace, where
the address of a member may be that of another machine. A Unix socket is the same in all namespaces, so a relay behind
it connects to the member instead.
"""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.relay import Relay

_targets: dict[str, str] = {}


def grpc_target(endpoint: str) -> str:
    """What gRPC is given to reach the member at `endpoint`."""
    return _targets.get(endpoint, endpoint)


@contextlib.contextmanager
def relays(endpoints: Sequence[str], folder: Path) -> Iterator[None]:
    """Until the end, `grpc_target` leads to these members through the namespace of the calling thread."""
    with contextlib.ExitStack() as stack:
        for number, endpoint in enumerate(endpoints):
            _targets[endpoint] = stack.enter_context(Relay(endpoint, path=folder / f"relay{number}")).address
            stack.callback(_targets.pop, endpoint)
        yield
