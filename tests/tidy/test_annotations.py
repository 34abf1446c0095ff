"""Python 3.14 evaluates annotations when somebody asks for them: then `list[str]` beside a method `list` means that
method.
"""

import ast
from pathlib import Path

import pytest

PACKAGES = ("raftkv", "cli", "jepsen-like", "examples")


def shadowed(scope: ast.ClassDef) -> list[str]:
    """The line and name of annotations that use a method's name."""
    functions = [node for node in scope.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    methods = {function.name for function in functions}
    annotations: list[ast.expr | None] = [node.annotation for node in scope.body if isinstance(node, ast.AnnAssign)]
    for function in functions:
        arguments = function.args
        every = [*arguments.posonlyargs, *arguments.args, *arguments.kwonlyargs, arguments.vararg, arguments.kwarg]
        annotations += [function.returns, *(argument.annotation for argument in every if argument is not None)]
    return [
        f"{name.lineno}: {name.id}"
        for annotation in annotations
        if annotation is not None
        for name in ast.walk(annotation)
        if isinstance(name, ast.Name) and name.id in methods
    ]


@pytest.mark.slow
def test_no_annotation_means_a_method(project: Path) -> None:
    found = [
        f"{path.relative_to(project)}:{place}"
        for package in PACKAGES
        for path in sorted((project / package).rglob("*.py"))
        for scope in ast.walk(ast.parse(path.read_text()))
        if isinstance(scope, ast.ClassDef)
        for place in shadowed(scope)
    ]
    assert not found, f"use another type, such as Sequence, or builtins.NAME: {found}"
