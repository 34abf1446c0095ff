"""A real browser and a real cluster. Debian's chromium is found on the PATH; `make browser` installs it."""

import os
import shutil

import pytest
from playwright.sync_api import expect, sync_playwright

EXPECT_TIMEOUT_MS = 20_000
# The browser reaches nothing but this machine, whatever it would like to look up.
FLAGS = (
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


@pytest.fixture(scope="module")
def browser():
    program = shutil.which("chromium-headless-shell") or shutil.which("chromium")  # the first needs half the CPU time
    if program is None:
        assert "CI" not in os.environ, "chromium is not installed: make browser"
        pytest.skip("chromium is not installed: make browser")
    expect.set_options(timeout=EXPECT_TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=FLAGS)
        yield browser
        browser.close()


@pytest.fixture(scope="module")
def tab(browser):
    """One tab for all tests of a file: a new one costs more than all that a test does in it."""
    return browser.new_page()


@pytest.fixture
def open_page(tab):
    """Opens a page of a member's console. Fails the test if any script failed, was blocked, or opened a dialog."""
    complaints = []

    def on_error(error):
        complaints.append(str(error))

    def on_message(message):
        if message.type == "error" and "Failed to load resource" not in message.text:
            complaints.append(message.text)

    def on_dialog(dialog):
        complaints.append(f"a dialog: {dialog.message}")
        dialog.dismiss()

    def open_(node, address="", width=1280):
        tab.set_viewport_size({"width": width, "height": 800})
        tab.goto(f"http://{node.client_endpoint}/{address}")
        return tab

    listeners = {"pageerror": on_error, "console": on_message, "dialog": on_dialog}
    for event, listener in listeners.items():
        tab.on(event, listener)
    yield open_
    tab.goto("about:blank")
    for event, listener in listeners.items():
        tab.remove_listener(event, listener)
    assert complaints == []
