"""The Python snippets of the manual, and what they say that they print."""

import ast
import re
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[2]
PROMISE = re.compile(r"  # prints (.*)")


def snippets(page):
    """The Python blocks of a file of the project."""
    return re.findall(r"```python\n(.*?)```", (PROJECT / page).read_text(), re.DOTALL)


async def run(code, names):
    """Run a snippet, which may use `await`. A line with `# prints TEXT` must have printed that text."""
    printed = []

    def record(*values, **options):
        printed.append(" ".join(map(str, values)))

    compiled = compile(code, "<snippet>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    if (running := eval(compiled, names | {"print": record})) is not None:
        await running
    promised = PROMISE.findall(code)
    assert [line for line in printed if line in promised] == promised, printed
