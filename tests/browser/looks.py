"""Checks that a page of the console fits a desktop and a phone.

With SCREENSHOTS=FOLDER in the environment, it also saves the page there, at both widths and in both themes.
"""

import os

PHONE = 390


def check_looks(page, name, is_whole=False):
    """The page fits both widths, and no text of a user has become an element."""
    assert page.locator("main img, main script, svg[onload], td b").count() == 0
    for width in (PHONE, 1280):
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.locator(".list").evaluate_all("lists => lists.every(list => list.scrollWidth <= list.clientWidth)")
        for theme in ("dark", "light") if "SCREENSHOTS" in os.environ else ():
            page.emulate_media(color_scheme=theme)
            page.screenshot(path=f"{os.environ['SCREENSHOTS']}/{name}-{width}-{theme}.png", full_page=is_whole)
