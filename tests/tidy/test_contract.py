"""The files of tests/contract know no internals, so that they still run when those have changed."""

import ast
import re
import warnings
from contextlib import suppress

import pytest

from tests.support.tiers import TESTS

CONTRACT = TESTS / "contract"
OF_THE_PROJECT = re.compile(r"(raftkv\w*|tests)(\.|$)")
PUBLIC_MODULE = re.compile(
    r"raftkv(\.(errors|testing|torch|integrations(\.\w+)?|client\.results))?|tests\.contract(\.\w+)*"
)
INTERNAL_PATH = re.compile(r"\braftkv(_cli|_jepsen|\.(client(?!\.results)|server|common|wire|testing\.cluster))\.\w")
PRIVATE = re.compile(r"_[A-Za-z]\w*")
OF_THE_STANDARD_LIBRARY = {"_asdict", "_exit", "_fields", "_make", "_replace"}


def is_private(name):
    return PRIVATE.fullmatch(name) is not None and name not in OF_THE_STANDARD_LIBRARY


def is_internal(module):
    return OF_THE_PROJECT.match(module) is not None and PUBLIC_MODULE.fullmatch(module) is None


def is_internal_import(module, name):
    """Whether `from module import name` is. The name can be that of a module, too."""
    if is_internal(module):
        return True
    if module not in ("raftkv", "raftkv.testing", "raftkv.torch"):
        return module.startswith("raftkv") and is_private(name)
    folder = TESTS.parent.joinpath(*module.split("."))
    is_module = (folder / name).is_dir() or (folder / f"{name}.py").exists()
    return is_private(name) or (is_module and is_internal(f"{module}.{name}"))


def internals_in(source):
    """What this code uses of internals. A string in it can be a program, or a path for `monkeypatch`."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import(names):
                yield from (alias.name for alias in names if is_internal(alias.name))
            case ast.ImportFrom(module, names, level):
                yield from (each.name for each in names if level or is_internal_import(module, each.name))
            case ast.Attribute(value=ast.Name("self")):
                pass
            case ast.Attribute(attr=name) if is_private(name) or INTERNAL_PATH.match(ast.unparse(node)):
                yield name
            case ast.Call(
                func=ast.Name(function) | ast.Attribute(attr=function), args=[_, ast.Constant(str(name)), *_]
            ):
                if function in ("getattr", "setattr", "delattr", "hasattr", "object") and is_private(name):
                    yield name
            case ast.Constant(str(text)) if INTERNAL_PATH.search(text):
                yield text
            case ast.Constant(str(text)) if "import " in text:
                with suppress(SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):
                    yield from list(internals_in(text))


@pytest.mark.slow
def test_only_the_support_module_knows_internals():
    paths = sorted(set(CONTRACT.rglob("*.py")) - {CONTRACT / "support.py"})
    found = {str(path.relative_to(TESTS)): list(internals_in(path.read_text())) for path in paths}
    assert len(found) > 50
    assert {name: uses for name, uses in found.items() if uses} == {}, "see 'Contract tests' in tests/README.md"


@pytest.mark.parametrize(
    "source",
    [
        "import raftkv.client.verbs",
        "from raftkv import wire",
        "from raftkv.testing import _Line",
        "from raftkv_cli.main import main",
        "from tests.support.junk import JUNK",
        "from ..unit import junk",
        "def test():\n    from raftkv_jepsen.machines import node",
        "raftkv.client.verbs.put",
        "kv._kv_engine",
        "monkeypatch.setattr(kv, '_submit', None)",
        "monkeypatch.setattr('raftkv.client.lanes.LANES_MAX', 1)",
        "PROGRAM = 'import raftkv; raftkv.Client()._options'",
    ],
)
def test_a_use_of_internals_is_found(source):
    assert list(internals_in(source))


@pytest.mark.parametrize(
    "source",
    [
        "import os, pytest, raftkv.testing",
        "from raftkv import Client, errors",
        "from raftkv.client.results import KeyValue",
        "from tests.contract.support import until",
        "self._folder, result._asdict(), raftkv.__version__",
    ],
)
def test_public_names_are_allowed(source):
    assert not list(internals_in(source))
