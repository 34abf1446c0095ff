"""How a node describes what its workers run."""

from functools import partial

import pytest

from raftkv.torch.program import program_of


def run_script_path():
    """Has the name of the function behind torchrun's --run-path."""


def train():
    pass


@pytest.mark.parametrize(
    ("entrypoint", "args", "script"),
    [
        ("/env/bin/python3.13", "-u ./train.py -c conf.yaml", "train.py"),
        ("python", "-u -m speech.train", "speech.train"),
        ("python", "-X dev tune/main.py", "tune/main.py"),
        ("bash", "-euo pipefail train.sh", "train.sh"),
        ("./train", "data", "train"),
        ("nice", "-n 5 /env/bin/python -u fit.py", "fit.py"),
        ("./train", "--language python secret", "train"),
        (run_script_path, "train.py 1", "train.py"),
        (train, "1", "train()"),
    ],
)
def test_arguments_change_the_digest_but_not_the_script(entrypoint, args, script):
    one, same, other = (program_of(entrypoint, [*args.split(), last]) for last in "aab")
    assert one == same and one.script == other.script == script
    assert one.command_digest != other.command_digest


def test_inline_code_is_compared_but_not_stored():
    one, other = (program_of("sh", ["-ec", f"TOKEN=secret {name}"]) for name in ("train", "tune"))
    assert one.script != other.script and "secret" not in str(one)


def test_a_function_with_hidden_state_has_no_digest():
    state = object()
    for entrypoint, args in ((partial(train, 1), ()), (lambda: state, ()), (train, (state,))):
        assert not program_of(entrypoint, args).command_digest
