"""The programs that these tests start: their environment, their output and their exit."""

import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any, Callable

from raftkv_jepsen.machines.process import RAFTKV, raftkv_environment
from tests.support.waiting import wait_until

SCRIPTS = Path(__file__).parent / "scripts"
STEPS = SCRIPTS / "steps.py"
LONG = timedelta(seconds=60)  # the timeout of calls that should succeed, also on a busy machine
Start = Callable[..., "subprocess.Popen[str]"]


def torch_environment() -> dict[str, str]:
    """What keeps torch to this machine and to few threads."""
    import torch

    paths = raftkv_environment()["PYTHONPATH"]
    home = str(Path(torch.__file__).parent.parent)
    return {
        "PYTHONPATH": os.pathsep.join((paths, home)),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "TORCH_CPP_LOG_LEVEL": "ERROR",
    }


def tcp_store(port, *, serves=False):
    """A client of TCPStore's protocol; with `serves` the server too, in a thread of torch's own."""
    import torch.distributed as dist

    store = dist.TCPStore("127.0.0.1", port, None, serves, wait_for_workers=False)
    store.set_timeout(LONG)
    return store


def output_of(process: Any) -> str:
    return Path(process.log).read_text()


def finish(process: Any, deadline_s: float = 120.0) -> str:
    """What it has said, once it has ended well."""
    try:
        code = process.wait(deadline_s)
    except subprocess.TimeoutExpired:
        raise AssertionError(f"{process.args} did not end:\n{output_of(process)[-4000:]}") from None
    assert code == 0, f"{process.args} ended with {code}:\n{output_of(process)[-4000:]}"
    return output_of(process)


def start_proxy(start: Start, endpoints: str, run_id: str, port: int, *, round_: int = 0) -> Any:
    """A `raftkv torch-proxy` that is ready."""
    words = (*RAFTKV, "torch-proxy", "--endpoints", endpoints, "--run-id", run_id, "--round", str(round_))
    proxy = start(*words, "--listen", f"127.0.0.1:{port}")
    wait_until(lambda: "ready:" in output_of(proxy), "the proxy", deadline_s=30)
    return proxy


def script(name: str, *words: str) -> tuple[str, ...]:
    return (sys.executable, str(SCRIPTS / name), *words)
