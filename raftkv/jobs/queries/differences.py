"""Splits the commands of a sweep into what they have in common and what differs.

A command consists of parts: an option with its value, `name=value`, a field of JSON, or another word. A part is common
if every command has it. Parts with a name are matched by that name, so an optional flag does not shift the others.
"""

import asyncio
import re
from collections import Counter
from typing import Final, Iterator, NamedTuple, Sequence, TypeAlias

GAP: Final = "…"
COMMON_LETTERS_MAX: Final = 1_000
DIFFERENT_LETTERS_MAX: Final = 300
CONTEXT_LETTERS: Final = 20

# A value can be a negative number, but no other option and no operator of the shell.
_WORDS: Final = re.compile(r"""(?P<name>--?[A-Za-z][^\s=]*[ \t]+(?!--?[A-Za-z]|[\s&|;<>\\])|[^\s=]+=)?\S+""")
_JSON_FIELDS: Final = re.compile(r"""(?P<name>"[^"]{0,100}":\s*)?[^\s,{}\[\]][^,{}\[\]]*""")

_Identity: TypeAlias = tuple[int, str]
"""How many parts with the same name come before a part, and its text."""


class Differences(NamedTuple):
    """The common part of some commands, with GAP where they differ, and the rest of each command."""

    common: str
    different: Sequence[str]


async def differences(commands: Sequence[str]) -> Differences:
    """Compare the commands. If they have nothing in common, each is returned as it is, unless it is too long."""
    if not commands:
        return Differences("", [])
    shared = {identity for identity, _ in _parts(commands[0])}
    for command in commands[1:]:
        shared.intersection_update(identity for identity, _ in _parts(command))
        await asyncio.sleep(0)  # Thousands of long commands would block the member's event loop.
    if not shared:
        return Differences("", _shortened(commands))
    rests = []
    for command in commands:
        separator = ", " if _is_json(command) else " "
        rests.append(separator.join(part[0] for identity, part in _parts(command) if identity not in shared))
        await asyncio.sleep(0)
    common = _with_gaps(commands[0], shared)
    if any(rests) and not rests[0]:  # Only other commands have further parts.
        common += f" {GAP}"
    return Differences(cut(common, COMMON_LETTERS_MAX), _shortened(rests))


def cut(text: str, letters_max: int) -> str:
    """The start of a text, with GAP at its end if something is left out."""
    return text if len(text) <= letters_max else text[: letters_max - 1] + GAP


def _is_json(command: str) -> bool:
    return command.startswith(('{"', "{\n", "[")) and command.rstrip().endswith(("}", "]"))


def _parts(command: str) -> Iterator[tuple[_Identity, re.Match[str]]]:
    earlier: Counter[str] = Counter()
    for part in (_JSON_FIELDS if _is_json(command) else _WORDS).finditer(command):
        name = part["name"] or (part[0] if part[0].startswith("--") else "")
        yield (earlier[name], part[0]), part
        earlier[name] += 1


def _with_gaps(command: str, shared: set[_Identity]) -> str:
    """The command with GAP in place of each value that is not common."""
    pieces, position = [], 0
    for identity, part in _parts(command):
        if identity not in shared:
            pieces += [command[position : part.start()], part["name"] or "", GAP]
            position = part.end()
    return "".join(pieces) + command[position:]


def _shortened(texts: Sequence[str]) -> list[str]:
    """Cut long texts. Their common start goes first, because long paths mostly differ at their end."""
    first, last = min(texts), max(texts)  # What these two have in common, all texts have.
    common = next((place for place, letter in enumerate(first) if letter != last[place]), len(first))
    skipped = common - CONTEXT_LETTERS
    if skipped > 0 and max(map(len, texts)) > DIFFERENT_LETTERS_MAX:
        texts = [GAP + text[skipped:] for text in texts]
    return [cut(text, DIFFERENT_LETTERS_MAX) for text in texts]
