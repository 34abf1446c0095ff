"""For every verb: an invalid command line gives one line on stderr and exit code 2, and no request is sent."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv_cli.spec import Verb
from raftkv_cli.verbs import VERBS, load_verb

LOADED = {name: load_verb(name) for name in VERBS}
VALUED = [
    (name, option.name)
    for name, verb in LOADED.items()
    for option in verb.options
    if option.metavar and option.convert is not str and not verb.parses_itself
]


def required_arguments(verb: Verb) -> list[str]:
    """Returns values for the required arguments, so that only the tested part is wrong."""
    return ["1" for argument in verb.arguments if argument.required]


@pytest.mark.parametrize("name", sorted(VERBS))
def test_an_option_that_does_not_exist(bad_usage, name):
    assert "--no-such" in bad_usage(name, *required_arguments(LOADED[name]), "--no-such")


@pytest.mark.parametrize("name", sorted(VERBS))
def test_an_argument_too_many(bad_usage, name):
    bad_usage(name, *["x"] * 40)


@pytest.mark.parametrize("name", [name for name in sorted(VERBS) if required_arguments(LOADED[name])])
def test_an_argument_too_few(bad_usage, name):
    assert "missing" in bad_usage(name)


NONSENSE = ["", "-1e999", "nan", "two\nlines", "\udcff", "1" * 5000]
FINE = {("put", "--lease", "-1e999"), ("dev", "--cluster-name", "nan")}  # a hexadecimal number, a name
FINE |= {
    ("job", option, name) for option in ("--tenant", "--class", "--owner", "--directory") for name in ("-1e999", "nan")
}


@pytest.mark.parametrize("name", sorted({name for name, _ in VALUED}))
def test_an_option_without_its_value_or_with_one_that_is_none(bad_usage, name):
    for option in (option for verb, option in VALUED if verb == name):
        assert option in bad_usage(name, *required_arguments(LOADED[name]), option)
        for value in NONSENSE:
            if (name, option, value) not in FINE:
                assert option in bad_usage(name, *required_arguments(LOADED[name]), option, value)


@pytest.mark.parametrize("name", sorted(VERBS))
def test_help_is_narrow_and_has_every_option(cli, name):
    text = cli(name, "--help").stdout.decode()
    verb = LOADED[name]
    assert all(option.name in text for option in verb.options)
    assert max(map(len, text.splitlines())) <= 112
    assert "None" not in text


def run_for_real(project: Path, *words: bytes, **pipes: object) -> "subprocess.CompletedProcess[bytes]":
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(project), str(project / "cli")))}
    environment.pop("RAFTKV_ENDPOINTS", None)
    command = [sys.executable.encode(), b"-m", b"raftkv_cli", *words]
    return subprocess.run(command, env=environment, stderr=subprocess.PIPE, timeout=60, check=False, **pipes)


@pytest.mark.parametrize(
    "name",
    ["get", "lock", *(pytest.param(name, marks=pytest.mark.long) for name in ("semaphore", "pool", "job", "lease"))],
)
def test_bytes_that_are_no_text(project, name):
    done = run_for_real(project, name.encode(), b"--no-such-\xff\xfe", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    assert (done.returncode, done.stdout) == (2, b"")
    assert len(done.stderr.splitlines()) == 1, done.stderr


ACTIONS = [(verb, action) for verb in VERBS for action in LOADED[verb].actions]


@pytest.mark.slow
@pytest.mark.parametrize(("verb", "action"), ACTIONS, ids=map(" ".join, ACTIONS))
def test_an_action_has_its_own_help(cli, verb, action):
    """Only with its own arguments and options, each of which the page of the verb has, too."""
    actions = LOADED[verb].actions
    text = cli(verb, action, "--help").stdout.decode()
    assert cli("help", verb, action).stdout.decode() == text
    words = [verb, action, *actions[action].needs, *(f"[{each}]" for each in actions[action].may_have)]
    assert text.startswith(f"usage: raftkv {' '.join(words)} ")
    listed = {*re.findall(r"^  (?:-\w, )?(--[a-z-]+)", text, re.MULTILINE)}
    of_others = {option for other in actions.values() for option in other.options} - {*actions[action].options}
    assert {*actions[action].options} <= listed
    assert not listed & of_others
    assert len(text.splitlines()) < len(cli(verb, "--help").stdout.decode().splitlines())
