"""The shell commands of the manual's pages, and a shell that runs them."""

import re
import shlex
import sys

import pytest

from tests.contract.snippets import PROJECT
from tests.contract.support import RAFTKV, Process, raftkv_environment


def blocks(page, language):
    return re.findall(rf"```{language}\n(.*?)```", (PROJECT / "docs" / f"{page}.md").read_text(), re.DOTALL)


def commands(page):
    return blocks(page, "sh")


def session(page, word):
    """The commands and the output of the page's only console block with this word."""
    (text,) = (text for text in blocks(page, "console") if word in text)
    typed = re.compile(r"^\$ (.*\n)", re.MULTILINE)
    return "".join(typed.findall(text)), typed.sub("", text)


@pytest.fixture
def shell(tmp_path):
    """Runs a script in the test's folder, and returns its output."""
    tools, started = tmp_path / "bin", []
    tools.mkdir()
    for name, words in {"raftkv": RAFTKV, "python": [sys.executable]}.items():
        (tools / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
        (tools / name).chmod(0o755)

    def run_script(cluster, script, **variables):
        variables |= {"PATH": f"{tools}:/usr/bin:/bin", "RAFTKV_ENDPOINTS": cluster.endpoints}
        variables |= {"HOME": str(tmp_path), "XDG_STATE_HOME": str(tmp_path), "CUDA_VISIBLE_DEVICES": ""}
        words = ("sh", "-ec", f"cd {tmp_path}\n{script}")
        process = Process(words, tmp_path / f"shell{len(started)}", environment=raftkv_environment(variables))
        started.append(process)
        assert process.wait_exit(120) == 0, process.log_text()
        return process.log_text()

    yield run_script
    for process in started:
        process.kill()
