"""The commands of docs/deployment.md and other pages, as they stand there."""

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[1] / "docs"


def section(heading: str, page: str = "deployment") -> str:
    """The text below a heading, up to the next one. In a block, a line with one # is a comment."""
    (text,) = re.findall(
        rf"^#+ {re.escape(heading)}\n(.*?)(?=^##+ |\Z)", (DOCS / f"{page}.md").read_text(), re.DOTALL | re.MULTILINE
    )
    return str(text)


def block(heading: str, after: str = "", page: str = "deployment") -> str:
    """The first commands or settings of a section, or the first ones behind the words `after`."""
    text = section(heading, page)
    found = re.search(r"^```\w+\n(.*?)^```|((?:^    [^\n]*\n)+)", text[text.index(after) :], re.MULTILINE | re.DOTALL)
    assert found is not None, f"no block below {heading!r}"
    return found[1] or re.sub("^    ", "", found[2], flags=re.MULTILINE)


def row(heading: str, platform: str) -> list[str]:
    """The commands in a section's table for this platform, in their order."""
    (text,) = re.findall(rf"^\| {platform} \|(.*)$", section(heading), re.MULTILINE)
    return re.findall(r"`([^`]+)`", text)


def certificates(*, names: str) -> tuple[str, str]:
    """docs/tls.md: the commands that make the CA, and those that issue a certificate to each member,
    also for `names`.
    """
    authority, loop, each = (
        block("A small CA with openssl", page="tls").partition("raftkv serve")[0].partition("for n in")
    )
    return authority, (loop + each).replace("IP:127.0.0.1", f"IP:127.0.0.1{names}")
