"""Documentation that cannot fall behind: every verb, option and error code is described, and the README names the two
commands.
"""

import inspect
import re
import runpy
from pathlib import Path

import pytest

import raftkv
from raftkv.errors import all_codes
from raftkv.wire.versions import OLDEST_PEER, SINCE, read_version, show_version
from raftkv_cli.exit_codes import NOT_DONE_CODES
from raftkv_cli.parsing.parse import GLOBAL_OPTIONS
from raftkv_cli.verbs import VERBS, load_verb
from tests.support.public import public_objects


def verb_sections(project: Path) -> dict[str, str]:
    """docs/reference/cli.md by `### verb` heading."""
    parts = re.split(r"^### `(\S+)`$", (project / "docs/reference/cli.md").read_text(), flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def test_the_generated_parts_are_current(project: Path) -> None:
    for page, generate in runpy.run_path(str(project / "tools" / "generate_reference.py"))["PAGES"].items():
        text = (project / "docs" / "reference" / page).read_text()
        assert text == generate(text), "run `make generate`"


@pytest.mark.slow
def test_the_api_pages_are_current(project: Path) -> None:
    generate = runpy.run_path(str(project / "tools" / "generate_api_pages.py"))["with_indexes"]
    for page in (project / "docs/reference/api").glob("*.md"):
        assert page.read_text() == generate(page.read_text()), "run `make generate`"


def test_every_option_is_documented(project: Path) -> None:
    for name, section in verb_sections(project).items():
        verb = load_verb(name)
        options = [option for command in (verb, *verb.actions.values()) for option in command.options]
        assert [option.name for option in options if not re.search(rf"{option.name}(?![\w-])", section)] == []


def test_every_verb_is_documented_and_no_other(project: Path) -> None:
    assert set(verb_sections(project)) == set(VERBS)


def test_global_options_are_documented(project: Path) -> None:
    text = (project / "docs/reference/cli.md").read_text()
    assert [option.name for option in GLOBAL_OPTIONS if f"`{option.name}" not in text] == []


def test_every_error_code_is_documented_and_no_other(project: Path) -> None:
    page = (project / "docs/reference/errors.md").read_text()
    assert sorted(re.findall(r"^\| `(\w+)` \| `\w+` \| \S", page, re.MULTILINE)) == sorted(all_codes())


def test_codes_with_an_exit_code_of_their_own_exist() -> None:
    assert set(all_codes()) >= NOT_DONE_CODES


@pytest.mark.parametrize("command", ["make run", "make test"])
def test_the_readme_names_the_two_commands(project: Path, command: str) -> None:
    assert command in (project / "README.md").read_text()
    assert re.search(rf"^{command.split()[1]}:", (project / "Makefile").read_text(), flags=re.MULTILINE)


def test_each_page_has_one_top_heading_and_is_in_the_contents(project: Path) -> None:
    contents = (project / "docs" / "index.md").read_text()
    for page in (project / "docs").rglob("*.md"):
        text = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
        assert text.startswith("# ") and "\n# " not in text, page
        is_listed = f"({page.relative_to(project / 'docs')})" in contents
        assert is_listed or page.name == "index.md" or page.parent.name in ("api", "decisions"), page


def test_the_reference_has_every_public_class_and_function(project: Path) -> None:
    pages = "".join(page.read_text() for page in (project / "docs/reference/api").glob("*.md"))
    listed = {name.rpartition(".")[2] for name in re.findall(r"^## `(\S+)`$", pages, re.MULTILINE)}
    assert {name.removeprefix("Async") for name in public_objects()} - listed == {"connect"}  # as Client


def test_no_text_advises_to_install_raftkv_by_its_name(project: Path) -> None:
    """That would install another project's package."""
    patterns = ("*.md", "docs/**/*.md", "raftkv/**/*.py", "cli/**/*.py", "examples/**/*.py")
    by_name = re.compile(r"pip install (-\S+ )*['\"]?raftkv\b(?!\S* @ )")
    assert [path for pattern in patterns for path in project.glob(pattern) if by_name.search(path.read_text())] == []


def test_the_changelog_has_a_dated_section_for_each_version(project: Path) -> None:
    sections = re.findall(r"^## (\S+) \(\d{4}-\d\d-\d\d\)$", (project / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert show_version(OLDEST_PEER) in sections[:2]  # It is the second one while a release is being made.
    assert read_version(sections[0]) <= read_version(raftkv.__version__)
    assert {show_version(version) for version in SINCE.values()} <= {*sections, raftkv.__version__}


def test_the_table_for_users_of_other_clients_names_our_methods_and_arguments(project: Path) -> None:
    table = (project / "docs/client.md").read_text().split("| python-etcd3 | raftkv |\n")[1].split("\n\n")[0]
    rows = table.splitlines()[1:]
    assert len(rows) > 10
    for row in rows:
        calls = re.findall(r"`(.+?)`", row.split("|")[-2])
        assert calls, row
        for call in calls:
            method, _, arguments = call.partition("(")
            names = set(re.findall(r"(\w+)(?:=\w*)?", arguments))
            for client in (raftkv.Client, raftkv.AsyncClient):
                assert names <= set(inspect.signature(getattr(client, method)).parameters), call
