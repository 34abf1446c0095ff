"""`raftkv bench put|get`: measures throughput and latency of a cluster.

The load comes from worker processes (bench_worker.py). This module starts them, reads their reports and combines the
results.
"""

import json
import os
import selectors
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import closing, contextmanager, nullcontext
from itertools import accumulate
from typing import Any, Callable, Iterator, Sequence

from raftkv.errors import from_code
from raftkv_cli import exit_codes, parent_death
from raftkv_cli.bench_worker import Plan, key_of
from raftkv_cli.call import Call
from raftkv_cli.connection.connect import client_arguments
from raftkv_cli.extras import require_posix
from raftkv_cli.output import is_terminal
from raftkv_cli.spec import Argument, Failed, OneOf, Option, UsageError, Verb, integer_at_least, positive_seconds

PERCENTILES = {"p50": 50, "p90": 90, "p99": 99, "p99.9": 99.9, "max": 100}
PREPARE_SECONDS_MAX = 600.0
EXTRA_SECONDS_MAX = 30.0
"""If no worker reports for --timeout plus this many seconds, the run fails."""


class Worker:
    """One bench process and its reports."""

    def __init__(self, plan: Plan) -> None:
        self.stderr = tempfile.TemporaryFile()  # noqa: SIM115  # `close` closes it
        self.process = subprocess.Popen(
            [sys.executable, "-P", "-m", "raftkv_cli.bench_worker"],  # -P: nothing from the working directory
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self.stderr,
            env={**os.environ, **parent_death.environment()},
            process_group=0,
        )
        self.buffer = b""
        self.ready = False
        self.done = self.error_count = 0
        self.final: dict[str, Any] = {}
        self.send(json.dumps(plan._asdict()))

    def send(self, line: str) -> None:
        assert self.process.stdin is not None
        try:
            self.process.stdin.write(line.encode() + b"\n")
            self.process.stdin.flush()
        except BrokenPipeError:
            pass  # the worker has exited; `read` reports why

    def read(self) -> None:
        """Reads the available reports. Raises the worker's error, or Failed if it exited without a result."""
        assert self.process.stdout is not None
        data = os.read(self.process.stdout.fileno(), 1 << 16)
        if not data and not self.final:
            raise Failed(f"a bench process ended with exit code {self.process.wait()}: {self.stderr_tail()}")
        *lines, self.buffer = (self.buffer + data).split(b"\n")
        for line in lines:
            self.handle_message(json.loads(line))

    def handle_message(self, message: dict[str, Any]) -> None:
        if "failed" in message:
            code, text = message["failed"]
            raise from_code(code, text, may_have_happened=False)
        if "latencies_us" in message:
            self.final = message
        elif "ready" in message:
            self.ready = True
        else:
            self.done, self.error_count = message["done"], message["errors"]

    def stderr_tail(self) -> str:
        self.stderr.seek(0)
        lines = self.stderr.read().decode("utf-8", "replace").split("\n")
        return next((line for line in reversed(lines) if line.strip()), "it printed no error")

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout, self.stderr):
            assert pipe is not None
            try:
                pipe.close()
            except BrokenPipeError:
                pass  # the worker exited before it had read all its input


def run(call: Call) -> int:
    require_posix("bench")
    plans = make_plans(call)
    workers = [call.opened.enter_context(closing(Worker(plan))) for plan in plans]
    read_reports(workers, lambda worker: worker.ready, PREPARE_SECONDS_MAX)
    for worker in workers:
        worker.send("go")
    title = f"{plans[0].verb}, {sum(plan.in_flight for plan in plans)} in flight"
    silence_seconds_max = call.settings.timeout_seconds + EXTRA_SECONDS_MAX
    interrupted = None
    with nullcontext() if call.output == "json" else progress(title, plans[0].seconds) as update:
        try:
            read_reports(workers, lambda worker: bool(worker.final), silence_seconds_max, update)
        except KeyboardInterrupt as interrupt:
            interrupted = interrupt  # what was measured until now is printed first
            for worker in workers:
                worker.send("stop")
            read_reports(workers, lambda worker: bool(worker.final), silence_seconds_max)
    result = summary(plans, [worker.final for worker in workers])
    show(call, result)
    if interrupted is not None:
        raise interrupted
    return exit_codes.OK if result["operations"] else exit_codes.FAILED


def make_plans(call: Call) -> list[Plan]:
    """Returns one plan per process. Raises UsageError for options that contradict each other."""
    kind = call.argument("KIND", OneOf("put", "get"))
    in_flight, processes = call.number("--in-flight", 64), call.number("--processes", 1)
    if processes > in_flight:
        raise UsageError(f"--processes {processes} needs at least as many --in-flight")
    client = client_arguments(call.settings)
    return [
        Plan(
            verb=kind,
            client=client,
            in_flight=len(range(number, in_flight, processes)),
            seconds=call.seconds("--seconds", 10.0),
            value_bytes=call.number("--value-bytes", 128),
            keys=call.number("--keys", 10_000),
            worker=number,
            workers=processes,
        )
        for number in range(processes)
    ]


def read_reports(
    workers: Sequence[Worker],
    is_done: Callable[[Worker], bool],
    silence_seconds_max: float,
    update: Callable[[int, int], None] | None = None,
) -> None:
    """Reads from each worker until it `is_done`. Raises Failed if no worker reports within `silence_seconds_max`."""
    with selectors.DefaultSelector() as selector:
        for worker in workers:
            assert worker.process.stdout is not None
            selector.register(worker.process.stdout, selectors.EVENT_READ, worker)
        while not all(map(is_done, workers)):
            events = selector.select(silence_seconds_max)
            if not events:
                raise Failed(f"no report from the bench processes for {silence_seconds_max:g} s")
            for key, _ in events:
                key.data.read()
                if key.data.final:
                    selector.unregister(key.fileobj)
            # Update only when the first worker reports, so once a second. The others report in the same second.
            if update is not None and not workers[0].final and any(key.data is workers[0] for key, _ in events):
                update(sum(worker.done for worker in workers), sum(worker.error_count for worker in workers))


@contextmanager
def progress(title: str, seconds: float) -> Iterator[Callable[[int, int], None]]:
    """Shows operations per second on stderr.

    Yields a function that takes the totals of operations and errors each second.
    """
    display, totals = live_display(), [0]
    task = display and display.add_task(title, total=seconds, speed="starting")

    def update(done: int, errors: int) -> None:
        second, rate = len(totals), done - totals[-1]
        totals.append(done)
        if display:
            speed = f"{rate:,} ops/s" + (f"  [red]{errors} errors" if errors else "")
            display.update(task, completed=second, speed=speed)
        else:
            line = f"{second:4d} s  {rate:9,d} ops/s  {done:12,d} done" + (f"  {errors} errors" if errors else "")
            print(line, file=sys.stderr, flush=True)

    with display or nullcontext():
        yield update


def live_display() -> Any:
    """A progress bar, if stderr is a terminal and rich is installed. Otherwise None."""
    if not is_terminal():
        return None
    try:
        from rich.console import Console
        from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
    except ImportError:
        return None
    columns = TextColumn("{task.description}"), BarColumn(), TextColumn("{task.fields[speed]}"), TimeRemainingColumn()
    return Progress(*columns, console=Console(stderr=True), transient=True)


def summary(plans: Sequence[Plan], finals: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Combines the results of all workers."""
    latencies_us: Counter[int] = sum((Counter(dict(final["latencies_us"])) for final in finals), Counter())
    errors: Counter[str] = sum((Counter(final["errors"]) for final in finals), Counter())
    seconds = max(float(final["seconds"]) for final in finals)
    return {
        "verb": plans[0].verb,
        "in_flight": sum(plan.in_flight for plan in plans),
        "processes": len(plans),
        "value_bytes": plans[0].value_bytes,
        "keys": plans[0].keys,
        "seconds": round(seconds, 3),
        "operations": latencies_us.total(),
        "ops_per_second": round(latencies_us.total() / seconds, 1),
        "latency_us": {name: percentile(latencies_us, percent) for name, percent in PERCENTILES.items()},
        "errors": errors,
    }


def percentile(counts: Counter[int], percent: float) -> int:
    """Returns the smallest value that at least `percent` % of the samples do not exceed, or 0 without samples."""
    wanted = counts.total() * percent / 100
    values = sorted(counts)
    seen = accumulate(counts[value] for value in values)
    return next((value for value, count in zip(values, seen, strict=True) if count >= wanted), 0)


def show(call: Call, result: dict[str, Any]) -> None:
    latencies = {name: f"{latency_us / 1000:.2f} ms" for name, latency_us in result["latency_us"].items()}
    errors = ", ".join(f"{code} {count:,}" for code, count in result["errors"].items()) or "none"
    processes = "1 process" if result["processes"] == 1 else f"{result['processes']} processes"
    lines = [
        f"{result['verb']}: {result['operations']:,} operations in {result['seconds']:.1f} s, {result['in_flight']} "
        f"in flight from {processes}, values of {result['value_bytes']:,} bytes over {result['keys']:,} keys",
        f"ops/s    {result['ops_per_second']:,.0f}",
        "latency  " + "  ".join(f"{name} {text}" for name, text in latencies.items()),
        f"errors   {errors}",
    ]
    headings = ("verb", "in flight", "operations", "ops/s", *latencies, "errors")
    cells = (result["verb"], result["in_flight"], result["operations"], result["ops_per_second"])
    call.show(result, lines, table=(headings, [(*cells, *latencies.values(), errors)]))


VERB = Verb(
    description=(
        "Keeps a fixed number of requests in flight, then prints operations per second and latency percentiles. "
        "Errors are counted and do\n"
        f"not stop the run. It overwrites the keys {key_of(0)}, {key_of(1)} and so on, which stay in the store:\n"
        f"`raftkv del {key_of(0)[:-4]} --prefix` deletes the default 10000."
    ),
    run=run,
    arguments=(Argument("KIND", "put, or get (linearizable reads; the keys are written first)"),),
    options=(
        Option("--in-flight", "number of concurrent requests (default 64)", "N", convert=integer_at_least(1, 100_000)),
        Option("--seconds", "duration of the run (default 10)", "SECONDS", convert=positive_seconds),
        Option("--value-bytes", "size of each value (default 128)", "BYTES", convert=integer_at_least(0, 1 << 20)),
        Option("--keys", "number of different keys (default 10000)", "N", convert=integer_at_least(1, 10**9)),
        Option("--processes", "number of client processes (default 1)", "N", convert=integer_at_least(1, 256)),
    ),
    examples=(
        ("raftkv bench put --in-flight 128 --seconds 10 --value-bytes 128", "write load"),
        ("raftkv bench get --in-flight 1 -o json", "read latency without concurrency, as JSON"),
        ("raftkv bench get --in-flight 1024 --processes 4", "more read load than one client process can produce"),
    ),
)
