"""What the shells offer after TAB."""

import os
import subprocess
import sys

import pytest

from tests.contract.messages import mentions


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        (["heal"], "health"),
        (["job", "su"], "submit"),
        (["--endpoints", "a:1", "lease", "k"], "keep-alive"),
        (["job", "logs", "a", "--f"], "--follow"),
        (["job", "--queue", "q", "lo"], "logs"),
        (["member", "add", "--l"], "--learner"),
        (["member", "remove", "--l"], ""),
        (["get", "k", "--key"], "--keys-only --key"),
        (["serve", "--heart"], "--heartbeat-ms"),
        (["serve", "--no-fast"], "--no-fast-failover"),
        (["get", "k", "-o", ""], "value table json"),
        (["get", "k", "--sort", "v"], "version value"),
        (["job", "list", "--state", "fa"], "failed"),
        (["get", "k", "--limit", ""], ""),
        (["get", ""], ""),
        (["lock", "l", "--", "--w"], ""),
        (["nonsense", "x"], ""),
    ],
)
def test_completions(cli, typed, offered):
    assert cli("completion", "words", "--", *typed).stdout.decode().split() == offered.split()


def test_every_verb_is_offered(cli):
    words = cli("completion", "words", "--", "").stdout.decode().split()
    assert {"put", "get", "completion"} <= {*words}


@pytest.mark.slow
def test_bash_uses_the_script(project, tmp_path):
    script = tmp_path / "raftkv"
    script.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m raftkv "$@"\n')
    script.chmod(0o755)
    environment = {
        **os.environ,
        "PYTHONPATH": f"{project}:{project / 'cli'}",
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
    }
    line = 'eval "$(raftkv completion bash)"; COMP_WORDS=(raftkv job su); COMP_CWORD=2; _raftkv; echo "${COMPREPLY[@]}"'
    done = subprocess.run(["bash", "-c", line], env=environment, capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout == "submit\n"


def test_an_unknown_shell(cli):
    assert mentions(cli("completion", "tcsh").stderr, "tcsh", "bash", "zsh", "fish")
