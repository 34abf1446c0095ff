"""Context managers that make a member's CPU, disk or link slow, for fault runs, tests and benchmarks."""

import signal
import subprocess
import threading
from contextlib import ExitStack, contextmanager
from typing import Final, Iterator

from raftkv_jepsen.machines.disk import SyncFault
from raftkv_jepsen.machines.netns import Network
from raftkv_jepsen.machines.network_links import NamespacesUnavailable, missing_tool, run_tool
from raftkv_jepsen.machines.node import Node

GSO_SEGMENTS_DEFAULT: Final = 65535


@contextmanager
def starved(node: Node, *, run_ms: float, stop_ms: float) -> Iterator[None]:
    """The process is stopped for `stop_ms` and runs for `run_ms`, in turn, as on a host that swaps."""
    process, done = node.daemon, threading.Event()

    def starve() -> None:
        while not done.is_set():
            process.send(signal.SIGSTOP)
            done.wait(stop_ms / 1000)
            process.send(signal.SIGCONT)
            done.wait(run_ms / 1000)

    thread = threading.Thread(target=starve, name=f"starve-{node.name}", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def slow_syncs(node: Node, *, delay_ms: float) -> SyncFault:
    """From this call on, each fsync and fdatasync takes `delay_ms` longer. Raises DiskFaultUnavailable."""
    return SyncFault(node.daemon, f"delay_enter={round(delay_ms * 1000)}", node.log_path.parent)


@contextmanager
def thin_uplink(network: Network, node: Node, *, mbit_per_s: float) -> Iterator[None]:
    """Limits what the node sends to peers and clients, behind a queue of 100 ms. Raises NamespacesUnavailable."""
    if reason := missing_tool("tc"):
        raise NamespacesUnavailable(reason)

    def run(command: str) -> None:
        try:
            run_tool(*network.inside(node.name), *command.split())
        except subprocess.CalledProcessError as error:
            raise NamespacesUnavailable(f"{command}: {error.stderr.strip()}") from error

    with ExitStack() as undo:
        # With segmentation offload, one packet of 64 KiB would overflow the queue.
        run("ip link set eth0 gso_max_segs 1")
        undo.callback(run, f"ip link set eth0 gso_max_segs {GSO_SEGMENTS_DEFAULT}")
        run(f"tc qdisc add dev eth0 root tbf rate {round(mbit_per_s * 1e6)}bit burst 4kb latency 100ms")
        undo.callback(run, "tc qdisc del dev eth0 root")
        yield
