"""Every file begins with a docstring that says what is in it."""

import ast

import pytest

FOLDERS = ("raftkv", "cli", "jepsen-like", "examples", "bench", "deploy", "tools")


@pytest.mark.slow
def test_every_file_says_what_it_is_for(project):
    trees = {path: ast.parse(path.read_text()) for folder in FOLDERS for path in (project / folder).rglob("*.py")}
    assert len(trees) > 100
    assert not [path for path, tree in trees.items() if tree.body and not ast.get_docstring(tree)]
