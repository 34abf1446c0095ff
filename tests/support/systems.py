"""Skips what needs Linux on other systems."""

import sys

import pytest

IS_LINUX = sys.platform == "linux"


def needs_linux(feature: str) -> pytest.MarkDecorator:
    """Marks a test that uses this feature of Linux."""
    return pytest.mark.skipif(not IS_LINUX, reason=f"needs Linux: {feature}")


def skip_verbs_that_need_linux() -> None:
    """Skips each test that runs such a verb in its own process. Call it before the verbs are imported."""
    from raftkv_cli import extras

    extras.require_linux = lambda command: pytest.skip(f"needs Linux: raftkv {command}")
