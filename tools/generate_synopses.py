"""Writes the synopsis of each verb below its heading in docs/reference/cli.md, from the specifications of the command
line.
"""

import re
from pathlib import Path
from textwrap import indent

from raftkv_cli.help import synopsis
from raftkv_cli.verbs import load_verb

PAGE = Path(__file__).resolve().parents[1] / "docs/reference/cli.md"
COLUMNS = 100


def with_synopses(text: str) -> str:
    """Replaces the indented lines that follow the heading of each verb."""

    def section(found: re.Match[str]) -> str:
        verb = load_verb(found[1])
        return found[0] if verb.parses_itself else f"### `{verb.name}`\n\n{indent(synopsis(verb, COLUMNS), '    ')}\n\n"

    return re.sub(r"^### `(\S+)`\n\n(?:(?:    .*\n)+\n)?", section, text, flags=re.MULTILINE)


if __name__ == "__main__":
    PAGE.write_text(with_synopses(PAGE.read_text()))
