"""Skips what needs Linux on other systems."""

import sys

import pytest

IS_LINUX = sys.platform == "linux"


def needs_linux(feature: str) -> pytest.MarkDecorator:
    """Marks a test that uses this feature of Linux."""
    return pytest.mark.skipif(not IS_LINUX, reason=f"needs Linux: {feature}")
