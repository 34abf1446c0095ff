"""The commands of the pages for operators, as they stand there."""

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
RUNBOOKS = "deployment kubernetes backups members upgrading troubleshooting"


def section(heading: str, page: str = RUNBOOKS) -> str:
    """The text below a heading of one of these pages, up to the next one. In a block, a line with # is a comment."""
    pattern = re.compile(rf"^#+ {re.escape(heading)}\n(.*?)(?=^##+ |\Z)", re.DOTALL | re.MULTILINE)
    (text,) = (found for name in page.split() for found in pattern.findall((DOCS / f"{name}.md").read_text()))
    return str(text)


def block(heading: str, after: str = "", page: str = RUNBOOKS) -> str:
    """The first commands or settings of a section, or the first ones behind the words `after`."""
    text = section(heading, page)
    found = re.search(r"^```\w+\n(.*?)^```|((?:^    [^\n]*\n)+)", text[text.index(after) :], re.MULTILINE | re.DOTALL)
    assert found is not None, f"no block below {heading!r}"
    return found[1] or re.sub("^    ", "", found[2], flags=re.MULTILINE)


def steps(script: str) -> list[str]:
    """The lines of a chain of commands, without the `&&` at their ends. The caller must stop at one that fails."""
    return [line.strip().removesuffix(" &&") for line in script.splitlines()]


def statements(script: str) -> list[str]:
    """The lines of a script, with each chain of commands on one line."""
    return re.sub(r"&&\n *", "&& ", script).splitlines()


def row(heading: str, platform: str) -> list[str]:
    """The commands in a section's table for this platform, in their order."""
    (text,) = re.findall(rf"^\| {platform} \|(.*)$", section(heading), re.MULTILINE)
    return re.findall(r"`([^`]+)`", text)
