"""The names that a manual's reference shows: of the API, the command line, the settings and the errors.

`make generate` writes these parts from the code. So a name of the last release that today's reference lacks is gone.
"""

import re


def names_in(root):
    """Such as `raftkv.Jobs.submit`, `raftkv.Jobs.submit(delay)` and `raftkv job submit --delay`."""
    reference = root / "docs/reference"
    found = {name for page in (reference / "api").glob("*.md") for name in _of_the_api(page.read_text())}
    found.update(_of_the_command_line((reference / "cli.md").read_text()))
    for page in ("configuration", "errors"):
        found.update(f"{page}: {name}" for name in _of_the_tables((reference / f"{page}.md").read_text()))
    return found


def _of_the_api(page):
    for section in page.split("\n## `")[1:]:
        owner, _, text = section.partition("`")
        yield owner
        for attributes in re.findall(r"^Attributes: (.*)", text, re.MULTILINE):
            yield from (f"{owner}.{name}" for name in re.findall(r"`(\w+)`", attributes))
        for is_method, name, arguments in re.findall(r"^(- )?\[`(\w+)\((.*?)\)`\]", text, re.MULTILINE):
            function = f"{owner}.{name}" if is_method else owner
            yield function
            yield from (f"{function}({argument})" for argument in re.findall(r"(?:^|, )([a-z]\w*)", arguments))


def _of_the_command_line(page):
    for command, rest in re.findall(r"^    (raftkv(?: [a-z][a-z-]*)*)(.*(?:\n {8}.*)*)", page, re.MULTILINE):
        yield command
        yield from (f"{command} {option}" for option in re.findall(r"--[a-z][\w-]*", rest))


def _of_the_tables(page):
    """A setting, or the code and the class of an error."""
    for code, error_class in re.findall(r"^\| `([\w.]+)` \|(?: `([A-Z][a-z]\w+)` \|)?", page, re.MULTILINE):
        yield from filter(None, (code, error_class))
