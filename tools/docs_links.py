"""Hooks of mkdocs that keep the links which leave docs/ working in the site, and add the help of each command.

The pages are also read as files, so they link to the changelog, examples and manifests by their paths in the project.
Each such file becomes a page below project/, and links are rewritten to lead there.
"""

import os
import re
import runpy
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

PROJECT = Path(__file__).resolve().parent.parent
DOCS = PROJECT / "docs"
OTHERS = "project/"
LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
"""The path of a relative link, without its anchor."""
SHOWN_AS_THEY_ARE = (".md", ".svg")
LANGUAGES = {".py": "python", ".yaml": "yaml", ".json": "json", ".service": "ini"}
for_site = runpy.run_path(str(PROJECT / "tools" / "generate_api_pages.py"))["for_site"]


def page_name(path: Path) -> str:
    """Where a file of the project is in the site."""
    if path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    return OTHERS + str(path.relative_to(PROJECT)) + ("" if path.suffix in SHOWN_AS_THEY_ARE else ".md")


def as_page(path: Path) -> str:
    if path.suffix in SHOWN_AS_THEY_ARE:
        return path.read_text()
    title, language = path.relative_to(PROJECT), LANGUAGES.get(path.suffix, "text")
    return f"---\nsearch: {{exclude: true}}\n---\n# {title}\n\n````{language}\n{path.read_text()}````\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add each file outside docs/ that a page links to, and those that these link to."""
    unread = sorted(DOCS.rglob("*.md"))
    while unread:
        page = unread.pop()
        for link in LINK.findall(for_site(page.read_text())):
            target = (page.parent / link).resolve()
            if target.is_file() and files.get_file_from_path(page_name(target)) is None:
                files.append(File.generated(config, page_name(target), content=as_page(target)))
                if target.suffix == ".md":
                    unread.append(target)
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    name = page.file.src_uri
    source = PROJECT / name.removeprefix(OTHERS) if name.startswith(OTHERS) else DOCS / name
    if not source.exists():  # the listing of a file that is not Markdown
        return markdown

    def in_site(link: re.Match[str]) -> str:
        return os.path.relpath(page_name((source.parent / link[0]).resolve()), Path(name).parent)

    markdown = LINK.sub(in_site, for_site(markdown))
    if name == "reference/cli.md":
        markdown = runpy.run_path(str(PROJECT / "tools" / "generate_reference.py"))["with_help"](markdown)
    return markdown
