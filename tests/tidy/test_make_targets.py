"""A contributor can find each make target, and the targets that the manual names exist."""

import os
import re
import runpy
import subprocess

import pytest

PAGES = ("*.md", "docs/**/*.md", "bench/*.md", "deploy/**/*.md", "examples/**/*.md", "tests/**/*.md")
HISTORY = ("CHANGELOG.md",)
"""This page also names the targets of earlier releases."""
NAME = r"[a-z][a-z-]*"


@pytest.fixture(scope="module")
def makefiles(project):
    """The text of all makefiles, without comments and line continuations."""
    text = "".join(path.read_text() for path in (project / "Makefile", *project.glob("tools/*.mk")))
    return re.sub(r"#.*", "", text).replace("\\\n", " ")


@pytest.fixture(scope="module")
def targets(makefiles):
    found = set(re.findall(rf"^({NAME}):", makefiles, re.MULTILINE))
    assert {"run", "test", "test-rest", "bench"} <= found
    return found


@pytest.fixture(scope="module")
def help_text(project):
    # Below `make test`, these variables would pass that make's options on.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    return subprocess.check_output(["make", "help-all"], cwd=project, env=environment, text=True, timeout=60)


def targets_named_in(page):
    """The targets of the make commands in a page's code: between backticks, in fenced blocks and in indented ones."""
    parts = page.split("```")
    prose, blocks = "".join(parts[::2]), parts[1::2]
    code = re.findall(r"`([^`]+)`", prose) + re.findall(r"^ {4,}(make .*)", prose, re.MULTILINE)
    code += [line for block in blocks for line in block.splitlines()]
    command = re.compile(rf"(?:^\s*|[$&;] )(?:\w+=\S+ )*make((?:\s+{NAME}(?![^\s;]))+)")
    return {target for text in code for words in command.findall(text) for target in words.split()}


def test_each_target_is_listed_or_used(project, makefiles, targets, help_text):
    listed = re.findall(rf"^  ({NAME}) ", help_text, re.MULTILINE)
    prerequisites = re.findall(r"^[^\s:=]+:(?!=)(.*)", makefiles, re.MULTILINE)
    called = re.findall(r"\$\(MAKE\)([^;&\n]*)", makefiles.replace("timed/", ""))
    released = runpy.run_path(str(project / "tools" / "release_check.py"))["TARGETS"]
    unused = targets - {*listed, *released, *" ".join(prerequisites + called).split()}
    assert unused == set(), "end the target's line with `## GROUP: TEXT` for `make help-all`, or delete the target"


def test_the_help_has_short_lines(help_text):
    assert [line for line in help_text.splitlines() if len(line) > 110] == []


def test_the_targets_that_pages_name_exist(project, targets):
    pages = {path for pattern in PAGES for path in project.glob(pattern)}
    pages -= {path for pattern in HISTORY for path in project.glob(pattern)}
    named = {(str(page.relative_to(project)), name) for page in pages for name in targets_named_in(page.read_text())}
    assert ("CONTRIBUTING.md", "lint") in named
    assert sorted((page, name) for page, name in named if name not in targets) == []


@pytest.mark.parametrize(
    ("page", "named"),
    [
        ("Run `make lint\ntest` first.", {"lint", "test"}),
        ("`make sim MINUTES=1` and `KEEP=1 make run`", {"sim", "run"}),
        ("```console\n$ make docs  # the site\ncd raftkv && make setup\n```", {"docs", "setup"}),
        ("Then:\n\n    make wheel\n", {"wheel"}),
        ("Equal logs make equal stores, and `make` or `make .venv/torch/.installed` names no command.", set()),
    ],
)
def test_make_commands_are_found_in_code_and_not_in_prose(page, named):
    assert targets_named_in(page) == named
