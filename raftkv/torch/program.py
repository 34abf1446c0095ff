"""What the workers of a node run, in a form that other nodes can compare. This module does not need torch.

Arguments and inline code can hold secrets, so only their digests are stored in the cluster.
"""

import hashlib
import os
import re
from functools import partial
from typing import Final, Sequence

from raftkv.rendezvous.torchrun.node import Program

SCRIPT_CHARS_MAX: Final = 200
_INTERPRETER: Final = re.compile(r"python[\d.]*t?|(ba|da|k|z)?sh")
_INLINE_CODE: Final = re.compile(r"-[a-z]*c")
_TAKES_VALUE: Final = re.compile(r"-([a-z]*o|W|X)")
_RUN_PATH: Final = "run_script_path"  # the function that torchrun starts with --run-path


def program_of(entrypoint: object, args: Sequence[object]) -> Program:
    """Describe the `entrypoint` and `args` of torch's WorkerSpec."""
    if isinstance(entrypoint, str):
        words = [entrypoint, *map(str, args)]
        return Program(_script(words)[-SCRIPT_CHARS_MAX:], _digest(words))
    function = entrypoint.func if isinstance(entrypoint, partial) else entrypoint
    name = getattr(function, "__qualname__", type(function).__qualname__)
    if name == _RUN_PATH and args:
        return program_of(str(args[0]), args[1:])
    # Closures, callable objects and arguments of other types hold state that cannot be compared.
    is_plain = getattr(entrypoint, "__closure__", ()) is None and not hasattr(entrypoint, "__self__")
    is_plain &= all(isinstance(arg, str | int | float | None) for arg in args)
    source = getattr(getattr(function, "__code__", None), "co_filename", "")
    return Program(f"{name}()"[-SCRIPT_CHARS_MAX:], _digest([source, name, *args]) if is_plain else "")


def _script(words: list[str]) -> str:
    """Return the program of a command line, or what it runs if it is Python, a shell, or a wrapper of Python."""
    name, rest = os.path.basename(words[0]), iter(words[1:])
    if _INTERPRETER.fullmatch(name):
        for word in rest:
            if _INLINE_CODE.fullmatch(word):
                return f"inline code {_digest([next(rest, '')])}"
            if _TAKES_VALUE.fullmatch(word):
                next(rest, "")
            elif not word.startswith("-"):
                return os.path.normpath(word)
    else:
        for place, word in enumerate(words):
            # Only the name of a Python file is taken, because the words may be the program's own arguments.
            if _INTERPRETER.fullmatch(os.path.basename(word)):
                script = _script(words[place:])
                return script if script.endswith(".py") else os.path.normpath(words[0])
    return os.path.normpath(words[0])


def _digest(values: Sequence[object]) -> str:
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:12]
