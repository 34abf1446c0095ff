"""The CPU time of searches among many jobs, beside PostgreSQL and an earlier commit.

    python bench/job_search.py [--jobs 60000] [--base COMMIT] [--rounds 5]

A figure is the CPU time of the client and the server together, as the median of rounds in which the products
alternate. raftkv has one member, because one member answers a read. Each sweep has 100 jobs, and all jobs are queued.
PostgreSQL has the same documents in a table with and in one without indexes, and uses no parallel workers.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Callable, Final, Iterator

sys.path.insert(0, str(Path(__file__).resolve().parent))

from postgresql_cluster import postgresql, programs
from processes import BenchError, Cluster, cpu_seconds_of, die_with_parent
from raftkv_cluster import RaftkvKind
from ratios import in_turn, note, spread

import raftkv

REPOSITORY: Final = Path(__file__).resolve().parents[1]
SWEEP_JOBS: Final = 100
RARE_JOBS: Final = 5
OWNERS: Final = 30
NEWEST: Final = 20
SWEEP: Final = {"sweep": "e7"}
IN_SWEEP: Final = f"labels @> '{json.dumps(SWEEP)}'"
END: Final = "end of the answer"

# For each question: the number of jobs in the right answer, the call of raftkv, and the query.
QUESTIONS: Final[dict[str, tuple[int, Callable[[Any], int], str]]] = {
    "the jobs of a sweep": (
        SWEEP_JOBS,
        lambda jobs: len(jobs.list(labels=SWEEP)),
        f"select document from TABLE where {IN_SWEEP} order by number",
    ),
    "the newest jobs of a rare owner": (
        RARE_JOBS,
        lambda jobs: len(jobs.list(owner="rare", newest_first=True, limit=NEWEST)),
        f"select document from TABLE where owner = 'rare' order by number desc limit {NEWEST}",
    ),
    "the newest jobs of a frequent owner": (
        NEWEST,
        lambda jobs: len(jobs.list(owner="u7", newest_first=True, limit=NEWEST)),
        f"select document from TABLE where owner = 'u7' order by number desc limit {NEWEST}",
    ),
    "the summary of a sweep": (
        SWEEP_JOBS,
        lambda jobs: jobs.summary(labels=SWEEP).total,
        f"select count(*) from TABLE where {IN_SWEEP} group by state",
    ),
}


def new_jobs(count: int) -> Iterator[raftkv.NewJob]:
    for number in range(count):
        sweep = number // SWEEP_JOBS
        owner = "rare" if number < RARE_JOBS else f"u{sweep % OWNERS}"
        yield raftkv.NewJob(f"python train.py {number}", tenant=owner, labels={"sweep": f"e{sweep}"})


def serve_questions(endpoint: str, count: int) -> None:
    """Submit the jobs, and then answer each question on standard input with a number of jobs."""
    with raftkv.Client(endpoint, timeout=600) as kv:
        jobs = kv.jobs("history")
        jobs.submit_all(new_jobs(count))
        for line in sys.stdin:
            _, ask, _ = QUESTIONS[line.strip()]
            print(ask(jobs), END, sep="\n", flush=True)


class Client:
    """A process that answers each line of its input with some lines, and then with END."""

    def __init__(self, stack: ExitStack, words: list[str], environment: dict[str, str] | None = None) -> None:
        pipe = subprocess.PIPE
        self.process: Any = stack.enter_context(
            subprocess.Popen(words, stdin=pipe, stdout=pipe, text=True, env=environment, preexec_fn=die_with_parent)
        )
        stack.callback(self.process.kill)

    def ask(self, text: str) -> list[Any]:
        """The lines of the answer, decoded as JSON."""
        print(text, file=self.process.stdin, flush=True)
        answer = []
        for line in self.process.stdout:
            if line.strip() == END:
                return answer
            answer.append(json.loads(line))
        raise BenchError("a client has exited: see its error above")


def one_round(count_jobs: Callable[[str], int], pids: list[int]) -> dict[str, float]:
    """The milliseconds of CPU time for each question, in these processes and this one."""

    def cpu_s() -> float:
        return time.process_time() + sum(map(cpu_seconds_of, pids))

    costs = {}
    for question, (expected, _, _) in QUESTIONS.items():
        began_s = cpu_s()
        if (found := count_jobs(question)) != expected:
            raise BenchError(f"{question}: the answer has {found} jobs instead of {expected}")
        costs[question] = 1000 * (cpu_s() - began_s)
    return costs


def start_raftkv(stack: ExitStack, source: Path, count: int) -> tuple[Callable[[], dict[str, float]], str]:
    """Start a member and a client from this tree. Returns their round, and the member's address."""
    member = stack.enter_context(Cluster(RaftkvKind(source=source), size=1)).leader()
    words = [sys.executable, __file__, f"--jobs={count}", f"--client-of={member.endpoint}"]
    client = Client(stack, words, {**os.environ, "PYTHONPATH": str(source)})
    measure = partial(one_round, lambda question: client.ask(question)[0], [client.process.pid, member.pid])
    measure()  # The member learns the order of the jobs at the first list.
    return measure, member.endpoint


def start_postgresql(stack: ExitStack, endpoint: str) -> dict[str, Callable[[], dict[str, float]]]:
    """Copy the jobs of the member at `endpoint` into two tables. Returns the round of each."""
    psql = Client(
        stack, [str(programs() / "psql"), "-XAtq", "-v", "ON_ERROR_STOP=1", stack.enter_context(postgresql())]
    )

    def query(text: str) -> list[Any]:
        return psql.ask(f"{text};\n\\echo {END}")

    query("create table plain (number bigint primary key, state text, owner text, labels jsonb, document text)")
    print("copy plain from stdin;", file=psql.process.stdin)
    with raftkv.Client(endpoint, timeout=600) as kv:
        for job in kv.jobs("history").scan():
            row = (str(job.order), job.state, job.owner, json.dumps(job.labels), job.pack().decode())
            print("\t".join(row).replace("\\", "\\\\"), file=psql.process.stdin)
    print("\\.", file=psql.process.stdin)
    query("create table indexed (like plain including all); insert into indexed select * from plain")
    query("create index on indexed using gin (labels jsonb_path_ops); create index on indexed (owner, number)")
    query("vacuum analyze; set max_parallel_workers_per_gather = 0")
    pids = [psql.process.pid, *query("select pg_backend_pid()")]

    def count_jobs(table: str, question: str) -> int:
        _, _, text = QUESTIONS[question]
        return sum(row if isinstance(row, int) else 1 for row in query(text.replace("TABLE", table)))

    tables = {"PostgreSQL": "plain", "PostgreSQL with indexes": "indexed"}
    return {name: partial(one_round, partial(count_jobs, table), pids) for name, table in tables.items()}


def tree_of(stack: ExitStack, commit: str) -> Path:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-base-")))
    archive = subprocess.run(
        ["git", "archive", commit, "raftkv", "cli"], cwd=REPOSITORY, stdout=subprocess.PIPE, check=False
    )
    if archive.returncode:
        raise BenchError(f"git has no commit {commit}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


def table(rounds: dict[str, list[dict[str, float]]], count: int, base: str | None) -> str:
    lines = [[f"among {count:,} jobs", *rounds, *([f"ratio to {base}"] if base else [])]]
    lines.append(["---"] * len(lines[0]))
    for question in QUESTIONS:
        costs = {name: [each[question] for each in figures] for name, figures in rounds.items()}
        ratio = [spread(costs["raftkv"], costs[base])] if base else []
        lines.append([question, *(f"{median(each):,.1f} ms" for each in costs.values()), *ratio])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=60_000, help="jobs in the queue, at least 800 (default 60000)")
    parser.add_argument("--base", metavar="COMMIT", help="also measure the member and the client of this commit")
    parser.add_argument("--rounds", type=int, default=5, help="how often each product is measured (default 5)")
    parser.add_argument("--client-of", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.client_of:
        serve_questions(given.client_of, given.jobs)
        return
    with ExitStack() as stack:
        note(f"storing {given.jobs:,} jobs in each product")
        measure, endpoint = start_raftkv(stack, REPOSITORY, given.jobs)
        products = {"raftkv": measure}
        if given.base:
            products[given.base], _ = start_raftkv(stack, tree_of(stack, given.base), given.jobs)
        rounds = in_turn("search", given.rounds, products | start_postgresql(stack, endpoint))
    print(table(rounds, given.jobs, given.base))
    print(f"load average {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(str(error))
