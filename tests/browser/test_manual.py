"""The manual's site in a real browser: its search and its themes."""

import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def site(project, tmp_path_factory):
    """The address of the built site."""
    folder = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "-q", "-d", folder], cwd=project, check=True, timeout=200)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def pages_found(tab, site, query):
    tab.goto(f"{site}/index.html?q={query}")
    links = tab.locator(".md-search-result__item > a")
    expect(links.first).to_be_visible()
    return [urlsplit(link.get_attribute("href")).path for link in links.all()]


@pytest.mark.parametrize("method", ["lock", "watch", "submit", "claim", "retry", "stoppable"])
def test_the_name_of_a_method_finds_a_guide_first(tab, site, method):
    assert pages_found(tab, site, method)[0].count("/") == 1


@pytest.mark.parametrize(
    ("query", "page"),
    [
        ("backoff", "/jobs.html"),
        ("pause queue", "/jobs.html"),
        ("key history", "/client.html"),
        ("prefix curl", "/http.html"),
        ("put_if_absent", "/reference/api/client.html"),
    ],
)
def test_a_question_finds_its_page(tab, site, query, page):
    assert page in pages_found(tab, site, query)[:2]


@pytest.mark.parametrize(("system", "chosen"), [("light", "dark"), ("dark", "light")])
def test_the_diagrams_follow_the_system_and_then_the_chosen_theme(browser, site, system, chosen):
    with browser.new_context(color_scheme=system) as context:
        tab = context.new_page()
        tab.goto(f"{site}/job-state.html")
        diagram = tab.locator("article img")
        expect(diagram).to_have_css("color-scheme", system)
        tab.get_by_title(f"Switch to the {chosen} theme").click()
        expect(diagram).to_have_css("color-scheme", chosen)
