"""`raftkv torch-proxy`: serves PyTorch's TCPStore protocol to unmodified scripts, backed by the cluster."""

import asyncio
import os
import signal
import sys
from contextlib import AsyncExitStack
from typing import Any

from raftkv.client.sansio.endpoints import split_address
from raftkv.common.queued_output import queue_output
from raftkv.errors import ConfigError, RaftKVError
from raftkv_cli.call import Call
from raftkv_cli.connection.connect import client_arguments
from raftkv_cli.extras import require_posix
from raftkv_cli.spec import Option, UsageError, Verb, integer_at_least, positive_seconds

DEFAULT_LISTEN = "127.0.0.1:29500"
CHECK_SECONDS = 5.0


def run(call: Call) -> None:
    require_posix("torch-proxy")
    run_id = call.text("--run-id")
    if not run_id:
        raise UsageError("--run-id is required: it separates the keys of this job from those of other jobs")
    try:
        host, port = listen_address(call.text("--listen", DEFAULT_LISTEN))
    except ConfigError as error:
        raise UsageError(f"--listen: {error.message}") from None
    arguments = client_arguments(call.settings)  # here, because it may prompt for a password
    queue_output(stdout=True)
    asyncio.run(serve(call, host, port, run_id, arguments))


def listen_address(text: str) -> tuple[str, int]:
    """Parses HOST:PORT. Port 0 selects a free port. Raises ConfigError."""
    host, colon, port = text.rpartition(":")
    return (split_address(host + ":1")[0], 0) if colon and port == "0" else split_address(text)


async def serve(call: Call, host: str, port: int, run_id: str, arguments: dict[str, Any]) -> None:
    """Serves until SIGINT or SIGTERM. Raises ClusterMismatch if another cluster replaces its own."""
    import raftkv
    from raftkv.client.options import Target
    from raftkv.client.recipes.base.outages import raise_if_replaced
    from raftkv.client.recipes.base.waiting import Deadline
    from raftkv.jobs.fleet.loops import side_by_side
    from raftkv.rendezvous.contact import START_S, when_available
    from raftkv.rendezvous.round import round_prefix

    # The proxy does not need torch. Block the import, which raftkv.torch would attempt in order to register its init
    # method, and which takes seconds.
    sys.modules.setdefault("torch", None)  # type: ignore[arg-type]
    from raftkv.torch.proxy import Proxy
    from raftkv.torch.proxy_tls import KEY_VARIABLE
    from raftkv.torch.rdzv_conf import is_closed
    from raftkv.torch.url import CALL_TIMEOUT_S

    loop, end = asyncio.get_running_loop(), asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, end.set)
    arguments["timeout"] = call.seconds("--timeout", CALL_TIMEOUT_S)

    async def check_cluster() -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            try:
                await kv.ping(timeout=CHECK_SECONDS)
            except RaftKVError as error:
                await raise_if_replaced(kv, error)

    async def start_and_serve() -> None:
        round_ = call.number("--round")
        store = kv.rendezvous(run_id, round_, ttl=call.seconds("--ttl", 30.0))
        # Without a key, a proxy that other hosts reach is refused, unless they can use the cluster itself, too.
        target = Target(arguments["endpoints"], None, arguments["user"], "", arguments["tls"])
        proxy = Proxy(store, host, port, key=None if is_closed(target) else os.environ.get(KEY_VARIABLE, ""))
        title = f"run {run_id!r}, round {round_}"
        start = Deadline(call.seconds("--timeout", START_S))
        async with AsyncExitStack() as stack:
            stack.push_async_callback(store.close)
            await when_available(
                kv, start, title, round_prefix(run_id, round_), lambda: stack.enter_async_context(proxy)
            )
            print(f"ready: MASTER_ADDR={host} MASTER_PORT={proxy.port}", flush=True)
            await check_cluster()

    async with raftkv.connect(**arguments) as kv:
        await side_by_side(end.wait(), start_and_serve())


VERB = Verb(
    run=run,
    options=(
        Option("--listen", f"address to listen on (default {DEFAULT_LISTEN}); port 0 selects a free port", "HOST:PORT"),
        Option("--run-id", "id of the training; required", "RUN", is_required=True),
        Option("--round", "number of the round (default 0)", "NUMBER", convert=integer_at_least(0)),
        Option(
            "--ttl",
            "time until the job's keys are deleted once the proxy has stopped or is cut off (default 30)",
            "SECONDS",
            convert=positive_seconds,
        ),
    ),
    description=(
        "All ranks of a training use one proxy, so a second one for the same round is refused. A proxy deletes the "
        "keys that an earlier one has left in its round, so start it anew with the ranks. For ranks on other hosts, "
        "set TORCH_TCPSTORE_TLS_PSK to the same secret of 32 to 256 bytes for the proxy and the ranks."
    ),
    examples=(
        ("raftkv torch-proxy --run-id job-7", "then start the ranks with MASTER_ADDR=127.0.0.1 MASTER_PORT=29500"),
    ),
)
