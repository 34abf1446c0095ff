"""The tests that need a Docker engine or systemd are rarely run. This checks what can be checked without either: they
find their commands in the docs, the command line accepts those, and the texts that they wait for are in the product.
"""

import re
import shlex
from pathlib import Path

import pytest

from raftkv_cli.main import GLOBAL_OPTIONS, HELP, make_plan, parse_args, with_verb
from raftkv_jepsen.nemesis.catalogue import KINDS
from tests.e2e.harness.faults import FAULTS
from tests.support.runbook_commands import (
    ComposeRunbook,
    KubernetesRunbook,
    SecureComposeRunbook,
    SecureSystemdRunbook,
    SystemdRunbook,
)

PROJECT = Path(__file__).resolve().parents[2]
# What the tests expect in a log or an error, by the file that says it.
EXPECTED = {
    SystemdRunbook.NOT_WRITABLE: "raftkv/server/support/repairs.py",
}


@pytest.mark.parametrize(
    "runbook", [ComposeRunbook, KubernetesRunbook, SecureComposeRunbook, SecureSystemdRunbook, SystemdRunbook]
)
def test_their_commands_are_in_the_docs_and_are_accepted(runbook: type) -> None:
    texts = [each if isinstance(each, str) else "\n".join(each) for each in vars(runbook()).values()]
    assert all(texts)
    # Also `compose run ... n1 snapshot restore`, whose first word is the entry point of the image.
    pattern = r"(?:(?:^|&& |-- |n\d |/bin/)raftkv | n1 (?=snapshot))([a-z-][^#&;>\n]+)"
    lines = {line for text in texts for line in re.findall(pattern, text, re.MULTILINE)}
    assert any("snapshot restore" in line for line in lines)
    for line in lines:
        # `recover` and `cert` work on local files, and take no endpoints.
        words = shlex.split(line if line.startswith(("recover", "cert")) else f"--endpoints a:1 {line}")
        assert make_plan(with_verb(parse_args(words, (*GLOBAL_OPTIONS, HELP), stop_at_argument=True))).verb, line


@pytest.mark.parametrize(("text", "source"), EXPECTED.items())
def test_the_product_has_the_texts_that_they_wait_for(text: str, source: str) -> None:
    assert text in (PROJECT / source).read_text()


def test_the_fault_run_in_containers_names_faults_that_exist() -> None:
    """The texts that it expects are constants of the harness, so the import of its module checks them."""
    assert set(FAULTS) <= {kind.name for kind in KINDS}
