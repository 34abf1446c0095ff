"""The static files of the console: libraries are unchanged, and nothing in our own turns text into HTML or comes from
elsewhere.
"""

import re
from hashlib import sha256

import pytest


@pytest.fixture(scope="module")
def static(project):
    return project / "raftkv" / "server" / "console" / "static"


def test_libraries_are_as_published(static):
    text = (static / "vendor" / "README.md").read_text()
    listed = dict(re.findall(r"^\| (\S+\.(?:js|css)) \|.*\| ([0-9a-f]{64}) \|$", text, flags=re.MULTILINE))
    found = {path.name: sha256(path.read_bytes()).hexdigest() for path in (static / "vendor").glob("*.[jc]s*")}
    assert found == listed


def test_text_never_becomes_html(static):
    own = [path for path in static.rglob("*.*") if path.suffix in (".js", ".html") and path.parent.name != "vendor"]
    assert len(own) > 10
    forbidden = re.compile(
        r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(|new Function|style=\"|\son\w+=\""
    )
    assert [path.name for path in own if forbidden.search(path.read_text())] == []


def test_the_console_loads_no_file_from_another_host(static):
    """Addresses appear only where a text is compared or made."""
    for path in static.rglob("*.*"):
        if path.suffix in (".html", ".css", ".js") and path.parent.name != "vendor":
            assert not re.search(r"(?:src|href|import|from|url\()\W{0,3}(?:https?:)?//", path.read_text()), path.name


def test_addresses_are_relative(static):
    """A reverse proxy may serve the console below a path of its own."""
    for path in static.rglob("*.*"):
        if path.suffix in (".html", ".css", ".js") and path.parent.name != "vendor":
            assert not re.search(r"""(?:src=|href=|url\(|fetch\(|EventSource\()["'`]?/""", path.read_text()), path.name
