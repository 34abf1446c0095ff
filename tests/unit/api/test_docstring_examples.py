"""The examples in public docstrings run, in both clients, and print what they show.

Each has `raftkv`, `asyncio`, and a client `kv` of an empty cluster in memory.
"""

import ast
import asyncio
import doctest
import inspect
import io
from contextlib import redirect_stdout

import pytest

import raftkv
from tests.support.public import public_members, public_objects

MAIN = [
    "put",
    "get",
    "range",
    "delete",
    "compare_and_set",
    "increment",
    "txn",
    "lease",
    "watch",
    "wait",
    "take",
    "guarded",
    "lock",
    "semaphore",
    "election",
    "barrier",
    "double_barrier",
    "queue",
    "counter",
    "group",
    "follow",
    "pool",
    "jobs",
    "rendezvous",
]


def examples():
    found = {}
    for name, value in public_objects().items():
        members = public_members(value) if inspect.isclass(value) else ()
        for label, each in [(name, value), *((f"{name}.{member_name}", member) for member_name, member in members)]:
            if statements := doctest.DocTestParser().get_examples(inspect.getdoc(each) or ""):
                found[label] = statements
    return found


EXAMPLES = examples()


async def check(statement, names):
    code = compile(statement.source, "<docstring>", "single", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    with redirect_stdout(io.StringIO()) as printed:
        if (running := eval(code, names)) is not None:
            await running
    is_equal = doctest.OutputChecker().check_output(statement.want, printed.getvalue(), doctest.ELLIPSIS)
    assert is_equal, f">>> {statement.source}shows:\n{statement.want}prints:\n{printed.getvalue()}"


@pytest.mark.parametrize("label", EXAMPLES)
async def test_example(raftkv_cluster, label):
    names = {"raftkv": raftkv, "asyncio": asyncio}
    async with raftkv.connect() as asyncio_client:
        with raftkv.Client() as blocking_client:
            names["kv"] = asyncio_client if label.startswith(("Async", "connect")) else blocking_client
            for statement in EXAMPLES[label]:
                await check(statement, names)


@pytest.mark.parametrize("client", ["Client", "AsyncClient"])
def test_the_main_methods_have_an_example(client):
    assert [name for name in MAIN if f"{client}.{name}" not in EXAMPLES] == []
