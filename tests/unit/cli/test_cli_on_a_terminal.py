"""What people see on a terminal, and programs do not."""

import fcntl
import os
import pty
import re
import struct
import subprocess
import sys
import termios
from contextlib import suppress
from pathlib import Path

import pytest

from raftkv_cli.output import write_table
from raftkv_cli.parsing.help import verb_help
from raftkv_cli.verbs import VERBS, load_verb

COLUMNS = 80


def on_terminal(project: Path, *words: str, **variables: str) -> tuple[int, list[str]]:
    """Runs the command line on a terminal. Returns the exit code and the lines."""
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 40, COLUMNS, 0, 0))
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(project), str(project / "cli")))}
    environment.pop("COLUMNS", None)
    environment = {**environment, "TERM": "xterm", **variables}
    command = [sys.executable, "-m", "raftkv_cli", *words]
    process = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment)
    os.close(theirs)
    text = b""
    with suppress(OSError):  # the end
        while piece := os.read(ours, 65_536):
            text += piece
    os.close(ours)
    return process.wait(60), text.decode().splitlines()


@pytest.mark.slow
@pytest.mark.parametrize(
    "words", [["get", "--help"], ["lock", "--help"], ["job", "submit", "--help"], ["serve", "--help"], ["--help"]]
)
def test_help_fits_the_terminal(project, words):
    code, lines = on_terminal(project, *words)
    assert code == 0
    assert max(len(re.sub(r"\x1b\[[\d;]+m", "", line)) for line in lines) <= COLUMNS


def test_each_page_of_help_fits_80_columns(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    for verb in (load_verb(name) for name in VERBS):
        if not verb.parses_itself:
            pages = [verb_help(verb), *(verb_help(verb.action(action)) for action in verb.actions)]
            assert [line for page in pages for line in page.splitlines() if len(line) > 80] == []


@pytest.mark.slow
def test_raftkv_alone_shows_the_overview(project):
    code, lines = on_terminal(project)
    assert (code, lines[0]) == (2, "usage: raftkv [OPTIONS] VERB [ARGUMENTS] [OPTIONS]")


@pytest.mark.slow
def test_a_cluster_that_does_not_answer_is_named_while_it_is_tried(project, closed_address):
    code, lines = on_terminal(project, "--endpoints", closed_address, "--timeout", "3", "get", "key")
    assert (code, len(lines)) == (4, 2)
    assert lines[0] == f"raftkv: {closed_address}: no answer yet, trying for 3 s (--timeout)"


@pytest.mark.slow
def test_colours_are_for_terminals(project, capfd):
    words = ("version", "-o", "table")
    assert on_terminal(project, *words)[1][0] == "\x1b[1mRAFTKV\x1b[0m  \x1b[1mPYTHON\x1b[0m"
    assert on_terminal(project, *words, NO_COLOR="1")[1][0] == "RAFTKV  PYTHON"
    assert on_terminal(project, *words, TERM="dumb")[1][0] == "RAFTKV  PYTHON"
    write_table(("name", "role"), [("leader", "leader")])
    assert capfd.readouterr().out == "NAME    ROLE\nleader  leader\n"
