"""Runs the code in the advice for users of other Python clients (raftkv/common/other_clients.py) on either client."""

import ast
import inspect
import io
import json
import re
import time
from contextlib import AsyncExitStack
from functools import partial

import raftkv
from raftkv.common.other_clients import ADVICE

ALL_CODE = sorted(
    {code for table in ADVICE.values() for text in table.values() for code in re.findall("`(.*?)`", text)}
)
NEEDS_MEMBERS = [code for code in ALL_CODE if re.match(r"kv\.(member_|backup|status|limits)", code)]


async def result_of(value):
    return await value if inspect.iscoroutine(value) else value


async def items_of(iterable):
    if hasattr(iterable, "__aiter__"):
        async for item in iterable:
            yield item
    else:
        for item in iterable:
            yield item


async def entered(stack, block):
    return await stack.enter_async_context(block) if hasattr(block, "__aenter__") else stack.enter_context(block)


class ForEitherClient(ast.NodeTransformer):
    """Adds `await` and `async` where the values need them. A `with` block lasts until the end of the run."""

    def visit_Call(self, node):
        self.generic_visit(node)
        is_plain = ast.unparse(node.func).startswith("raftkv.")  # so a generator expression stays a plain one
        return node if is_plain else ast.parse(f"await result_of({ast.unparse(node)})").body[0].value

    def visit_For(self, node):
        self.generic_visit(node)
        return ast.parse(f"{ast.unparse(node.target)} = await anext(items_of({ast.unparse(node.iter)}))").body

    def visit_comprehension(self, node):
        self.generic_visit(node)
        if "kv." in ast.unparse(node.iter):
            node.iter = ast.parse(f"items_of({ast.unparse(node.iter)})").body[0].value
            node.is_async = 1
        return node

    def visit_With(self, node):
        self.generic_visit(node)
        lines = [
            f"{ast.unparse(item.optional_vars)} = await entered(stack, {ast.unparse(item.context_expr)})"
            for item in node.items
        ]
        return ast.parse("\n".join(lines)).body


async def run_advised(kv, code, **names):
    """Run one piece of code, with a value for each name that the advice uses. Returns the value of an expression."""
    async with AsyncExitStack() as stack:
        scope = {"raftkv": raftkv, "json": json, "time": time, "kv": kv, "stack": stack, "file": io.BytesIO()}
        scope |= {"result_of": result_of, "items_of": items_of, "entered": entered}
        scope |= {"key": "p/k", "new_key": "p/n", "keys": ["p/k", "p/m"], "prefix": "p/", "range_end": "q"}
        scope |= {"value": "2", "expected": "1", "mapping": {"p/m": "3"}, "name": "n", "field": "f", "member": "m"}
        scope |= {"seconds": 60, "unix_time": time.time() + 600, "score": 7, "new_id": 77, "password": "secret"}
        scope |= dict.fromkeys(("ca_file", "cert_file", "key_file")) | names

        async def run(text):
            tree = ForEitherClient().visit(ast.parse(text + " pass" * text.endswith(":")))
            source = ast.unparse(tree)
            mode = "eval" if isinstance(tree.body[0], ast.Expr) else "exec"
            return await result_of(eval(compile(source, "advice", mode, ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), scope))

        await run("kv.put(key, expected)")
        kv.watch = partial(type(kv).watch, kv, start_revision=1)  # so each watch has an event at once
        for used, preparation in {
            r"\blease\b(?!\()|\(lease_id": "with kv.lease(60) as lease:",
            r"^lock\.(?!acquire)": "with kv.lock(name) as lock:",
            r"^lock\.acquire": "lock = kv.lock(name)",
            r"^watch\.|in watch:|^event\.": "with kv.watch(key) as watch:",
            r"^event\.": "event = watch.poll(60)",
            r"^txn\.": "txn = kv.txn()",
            r"claim|remove\(item": "item = kv.queue(name).put(value)",
        }.items():
            if re.search(used, code):
                await run(preparation)
        if "lease" in scope:
            scope["lease_id"] = scope["lease"].id
        return await run(code.replace("HOST:PORT", kv.endpoints[0]))
