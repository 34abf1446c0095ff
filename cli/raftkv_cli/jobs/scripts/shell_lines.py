"""Recognizes the lines of a shell that cannot be a job by themselves. A line that cannot be read is never refused."""

import json
import os
import re
import shlex
from contextlib import suppress
from itertools import chain, dropwhile, groupby
from typing import Final, Sequence

LINE_LETTERS_MAX: Final = 16 * 1024
SETTINGS: Final = frozenset(
    ["alias", "cd", "deactivate", "declare", "export", "popd", "pushd", "set", "shopt", "ulimit", "umask", "unset"]
)
ACTIVATIONS: Final = re.compile(
    r"(module|ml) (load|add|purge|unload|use|swap|switch)\b|(conda|mamba|micromamba) (de)?activate\b|spack load\b"
    r"|(source|\.) (\S*/)?activate\b|eval \$_$"
)
COMPANIONS: Final = (["echo"], ["exit"], ["mkdir"], ["true"])
"""Beside a setting, as in `cd x || exit 1`, these commands do no work."""
BLOCK_WORDS: Final = (["do"], ["done"], ["then"], ["else"], ["fi"], ["esac"])
"""The beginnings of the lines inside and after a loop or a condition."""
_BEGINNINGS: Final = (*SETTINGS, *chain(*BLOCK_WORDS), "eval", "mkdir", "source", r"\.", "module", "ml", "spack")
MAY_BE_NO_JOB: Final = re.compile(rf"\w+\+?=|(conda|(micro)?mamba|{'|'.join(_BEGINNINGS)})(\s|;|$)")
"""Most lines of a large sweep fail this test, which is far quicker than `commands_of`."""
_ASSIGNMENT: Final = re.compile(r"[A-Za-z_]\w*\+?=")
_SEPARATOR: Final = re.compile(r"[;&|\n]+")
_SUBSTITUTION: Final = re.compile(r"(\$|(?<==))\([^()]*\)|`[^`]*`")


def commands_of(payload: str) -> list[list[str]]:
    """The words of each simple command, without the variables before it. It is empty if the payload is too complex."""
    if len(payload) > LINE_LETTERS_MAX:
        return []
    with suppress(ValueError, RecursionError):
        if isinstance(words := json.loads(payload), list):
            return [[*map(str, words)]]
    # A comment would take its line end with it.
    lexer = shlex.shlex(_SUBSTITUTION.sub("$_", re.sub(r"(?m)(^|\s)#.*", "", payload)), None, True, ";&|\n")
    lexer.whitespace, lexer.whitespace_split, lexer.commenters = " \t\r", True, ""
    with suppress(ValueError):
        groups = groupby(lexer, lambda word: bool(_SEPARATOR.fullmatch(word)))
        return [[*dropwhile(_ASSIGNMENT.match, words)] for is_separator, words in groups if not is_separator]
    return []


def is_setting(words: Sequence[str]) -> bool:
    """Whether a command certainly changes nothing but its shell."""
    return bool(words) and (words[0] in SETTINGS or bool(ACTIVATIONS.match(" ".join(words))))


def may_be_setting(words: Sequence[str]) -> bool:
    """An assignment can also be the payload of a worker in Python, and a file that is sourced can do work."""
    return not words or is_setting(words) or (words[0] in ("source", ".") and len(words) == 2)


def without_companions(commands: Sequence[list[str]]) -> list[list[str]]:
    # A redirection makes even `echo` work.
    return [words for words in commands if words[:1] not in COMPANIONS or any(">" in word for word in words)]


def only_calls_sbatch(payload: str) -> bool:
    """Whether the job would succeed as soon as it has submitted a batch job."""
    found = without_companions(commands_of(payload)) if "sbatch" in payload else []
    commands = [words for words in found if not may_be_setting(words)]
    return bool(commands) and all(
        os.path.basename(words[0]) == "sbatch" and {"--wait", "-W"}.isdisjoint(words) for words in commands
    )


def ends_in_background(payload: str) -> bool:
    """Whether a single line ends with &. The runner finds the cases that only a shell can read."""
    line = payload.strip()
    return line.endswith((" &", "\t&", ">&1&")) and "\n" not in line and "#" not in line
