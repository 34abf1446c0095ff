"""The tests that need a Docker engine or systemd are rarely run. This checks what can be checked without either: they
find their commands in the docs, the command line accepts those, and the texts that they wait for are in the product.
"""

import ast
import re
import shlex
from pathlib import Path

import pytest

from raftkv_cli.main import GLOBAL_OPTIONS, HELP, make_plan, parse_args, with_verb
from raftkv_jepsen.nemesis.catalogue import KINDS
from tests import runbook
from tests.e2e.harness.faults import FAULTS

PROJECT = Path(__file__).resolve().parents[2]
RUNBOOK_TESTS = ("e2e/test_runbooks.py", "e2e/test_kubernetes_runbooks.py", "systemd/test_runbooks.py")
LOOKUPS = {name: getattr(runbook, name) for name in ("block", "certificates", "row", "section")}
# What the tests expect in a log or an error, by the file that says it.
EXPECTED = {
    "certificates were reloaded": "raftkv/server/transport/tls.py",
    "a client certificate": "raftkv/client/sansio/retry.py",
    "ReadWritePaths=": "raftkv/server/support/repairs.py",
}


def look_up_all(file: str) -> list[str]:
    """Runs each statement and call of the file that needs nothing but the docs. Returns the texts that they find."""
    path, found = PROJECT / "tests" / file, []
    for node in ast.walk(ast.parse(path.read_text())):
        if not isinstance(node, ast.Assign | ast.Assert | ast.Call):
            continue
        read = {name.id for name in ast.walk(node) if isinstance(name, ast.Name) and isinstance(name.ctx, ast.Load)}
        if not read & LOOKUPS.keys() or not read <= {*LOOKUPS, "re"}:
            continue
        if not isinstance(node, ast.Call):
            exec(compile(ast.Module([node], []), path, "exec"), {"re": re, **LOOKUPS})
            continue
        value = eval(compile(ast.Expression(node), path, "eval"), {"re": re, **LOOKUPS})
        assert value, f"{file}:{node.lineno} finds nothing"
        if ast.unparse(node.func) != "section":  # prose
            found += [value] if isinstance(value, str) else value
    return found


@pytest.mark.parametrize("file", RUNBOOK_TESTS)
def test_their_commands_are_in_the_docs_and_are_accepted(file: str) -> None:
    # Also `compose run ... n1 snapshot restore`, whose first word is the entry point of the image.
    pattern = r"(?:(?:^|&& |-- |n\d |/bin/)raftkv | n1 (?=snapshot))([a-z-][^#&>\n]+)"
    lines = {line for text in look_up_all(file) for line in re.findall(pattern, text, re.MULTILINE)}
    assert any("snapshot restore" in line for line in lines)
    for line in lines:
        # `recover` works on a data directory, and takes no endpoints.
        words = shlex.split(line if line.startswith("recover") else f"--endpoints a:1 {line}")
        assert make_plan(with_verb(parse_args(words, (*GLOBAL_OPTIONS, HELP), stop_at_argument=True))).verb, line


@pytest.mark.parametrize(("text", "source"), EXPECTED.items())
def test_the_product_has_the_texts_that_they_wait_for(text: str, source: str) -> None:
    assert text in (PROJECT / "tests/systemd/test_runbooks.py").read_text()
    assert text in (PROJECT / source).read_text()


def test_the_fault_run_in_containers_names_faults_that_exist() -> None:
    """The texts that it expects are constants of the harness, so the import of its module checks them."""
    assert set(FAULTS) <= {kind.name for kind in KINDS}
