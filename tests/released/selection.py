"""A plugin for the last release's tests. With `--only-changed`, it leaves out those that today's tree has unchanged.

Today's copy of such a test runs anyway, on the same product and with the same support module.
"""

import ast
import os
from functools import cache
from pathlib import Path

CHECKOUT_VARIABLE = "RELEASED_BESIDE_CHECKOUT"
SUPPORT = "tests.contract.support"
OLD_NAMES = {}
"""For each fixture that was renamed since the last release, today's name and the one in that release's tests."""
IN_CI_EITHER_WAY = ("pytest.mark.slow",)


def pytest_addoption(parser):
    parser.addoption("--only-changed", action="store_true", help="leave out the tests that today's tree has unchanged")


def pytest_collection_modifyitems(config, items):
    if config.option.only_changed:
        items[:] = filter(may_differ, items)


def may_differ(item):
    where = item.nodeid.partition("::")[0], item.originalname
    released = definition(item.config.rootpath, *where)
    # In these two ways, a test finds the release's manual and examples.
    if released is None or "project" in item.fixturenames or "__file__" in released:
        return True
    return released != definition(Path(os.environ[CHECKOUT_VARIABLE]), *where)


def definition(root, file, test):
    """The code of a test with all that it may use in tests/contract, or None if the file has no such function."""
    tests, shared = parts_of(root, file)
    return tests[test] + shared if test in tests else None


@cache
def parts_of(root, file):
    """The code of each test of a file, and the rest of the file with the modules that it imports."""
    if not (root / file).exists():
        return {}, ""
    module, tests, shared = ast.parse((root / file).read_text()), {}, []
    for node in ast.walk(module):
        match node:
            case ast.Name(id=name):
                node.id = OLD_NAMES.get(name, name)
            case ast.arg(arg=name):
                node.arg = OLD_NAMES.get(name, name)
            case ast.ImportFrom(module=str(name)) if name.startswith("tests.contract") and name != SUPPORT:
                folder = name.replace(".", "/")
                paths = folder, *(f"{folder}/{each.name}" for each in node.names)
                shared += [parts_of(root, f"{path}.py")[1] for path in paths]
    for node in module.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
            node.decorator_list = [each for each in node.decorator_list if ast.unparse(each) not in IN_CI_EITHER_WAY]
            tests[node.name] = ast.dump(node)
        elif not (isinstance(node, ast.ImportFrom) and node.module == SUPPORT):
            shared.append(ast.dump(node))
    return tests, "".join(shared)
