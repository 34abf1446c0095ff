"""Writes the generated parts of docs/reference/: the synopses of the verbs, and the tables of settings and errors.

The text around these parts is written by hand. The site also gets the whole help of each command: see `with_help`.
"""

import inspect
import re
from pathlib import Path
from textwrap import indent
from typing import Callable, Iterable

from raftkv.errors import all_codes
from raftkv.server.config.settings import SETTINGS
from raftkv_cli.parsing.help import option_row, synopsis
from raftkv_cli.spec import Verb
from raftkv_cli.verbs import load_verb

REFERENCE = Path(__file__).resolve().parents[1] / "docs" / "reference"
COLUMNS = 100
VERB_SECTION = re.compile(r"^### `(\S+)`\n\n(?:(?:    .*\n)+\n)?", re.MULTILINE)
"""The heading of a verb, and the indented synopsis below it."""
OUTCOME_IN_THE_ERROR = {"no_quorum", "deadline_exceeded", "client_closed"}
"""The codes whose class leaves `may_have_happened` to the single error."""


def with_synopses(text: str) -> str:
    """Replace the indented lines that follow the heading of each verb."""

    def section(found: re.Match[str]) -> str:
        verb = load_verb(found[1])
        return found[0] if verb.parses_itself else f"### `{verb.name}`\n\n{indent(synopsis(verb, COLUMNS), '    ')}\n\n"

    return VERB_SECTION.sub(section, text)


def with_help(text: str) -> str:
    """Add what `--help` says about each verb and action below its synopsis. A hook of the site calls this."""

    def section(found: re.Match[str]) -> str:
        verb = load_verb(found[1])
        return found[0] + "".join(map(help_of, [verb, *map(verb.action, verb.actions)]))

    return VERB_SECTION.sub(section, text)


def help_of(command: Verb) -> str:
    rows = [(argument.name, argument.help) for argument in command.arguments]
    rows += [] if command.actions else map(option_row, command.options)
    parts = [
        f"**`raftkv {command.name}`**: {command.summary}.",
        command.description.replace("<", "&lt;"),
        "\n".join(f"- `{words}`: {meaning.replace('<', '&lt;')}" for words, meaning in rows),
        "\n".join(f"```sh\n# {meaning}\n{line}\n```" for line, meaning in command.examples),
    ]
    return "".join(f"{part}\n\n" for part in parts if part)


def with_table(text: str, heading: str, rows: Iterable[tuple[str, ...]]) -> str:
    """Replace the rows of the first table below a heading."""
    found = re.search(rf"^## {heading}\n.*?^\|---[^\n]*\n((?:\|[^\n]*\n)*)", text, re.MULTILINE | re.DOTALL)
    assert found is not None, f"there is no table below {heading!r}"
    return text[: found.start(1)] + "".join(f"| {' | '.join(row)} |\n" for row in rows) + text[found.end(1) :]


def with_settings(text: str) -> str:
    """Fill the tables of the settings, and of the limits that have a help text."""
    tables: dict[str, list[tuple[str, ...]]] = {"Settings": [], "Limits": []}
    for setting in SETTINGS:
        if setting.help:
            name = setting.name.removeprefix("limits.")
            default = f"`{setting.shown_default}`" if setting.shown_default else "–"
            tables["Settings" if name == setting.name else "Limits"].append((f"`{name}`", default, setting.help))
    for heading, rows in tables.items():
        text = with_table(text, heading, rows)
    return text


def with_errors(text: str) -> str:
    """Fill the tables of the codes, by their outcome, from the docstrings of their classes."""
    tables: dict[str, list[tuple[str, ...]]] = {}
    for code, error in sorted(all_codes().items()):
        outcome = "Outcome unknown" if error.may_have_happened else "Nothing was changed"
        row = f"`{code}`", f"`{error.__name__}`", " ".join((inspect.getdoc(error) or "").split())
        tables.setdefault("Outcome in the error" if code in OUTCOME_IN_THE_ERROR else outcome, []).append(row)
    for heading, rows in tables.items():
        text = with_table(text, heading, rows)
    return text


PAGES: dict[str, Callable[[str], str]] = {
    "cli.md": with_synopses,
    "configuration.md": with_settings,
    "errors.md": with_errors,
}

if __name__ == "__main__":
    for page, generate in PAGES.items():
        (REFERENCE / page).write_text(generate((REFERENCE / page).read_text()))
