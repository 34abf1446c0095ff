"""What setup.py demands of the modules that it compiles, as far as their text shows it."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAUSES = (ast.Await, ast.AsyncFor, ast.AsyncWith, ast.Yield, ast.YieldFrom)


def compiled_files():
    assignments = (node for node in ast.parse((ROOT / "setup.py").read_text()).body if isinstance(node, ast.Assign))
    modules = next(ast.literal_eval(node.value) for node in assignments if node.targets[0].id == "MODULES")
    patterns = (f"raftkv/{folder}/{name}.py" for folder, names in modules.items() for name in names.split())
    return [path for pattern in patterns for path in ROOT.glob(pattern)]


@pytest.mark.slow
def test_none_pauses_while_it_handles_an_error():
    files = compiled_files()
    pauses = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in files
        for statement in ast.walk(ast.parse(path.read_text()))
        if isinstance(statement, ast.Try)
        for block in (*statement.handlers, *statement.finalbody)
        for node in ast.walk(block)
        if isinstance(node, PAUSES)
    ]
    assert files and pauses == []
