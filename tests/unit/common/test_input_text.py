"""Addresses are shown without their login. tests/contract/cli/test_cli_input.py has the rest of this module."""

import pytest

from raftkv.common.input_text import without_login


@pytest.mark.parametrize(
    ("address", "shown"),
    [
        ("a:2379", "a:2379"),
        ("raftkv://ann:secret@a:2379/run", "raftkv://a:2379/run"),
        ("ann:secret@a:2379,b:2379", "a:2379,b:2379"),
        ("raftkv://ann:se/cr?et#@a:2379", "raftkv://a:2379"),
        ("raftkv://ann:secret@a,bea:secret@b", "raftkv://b"),
    ],
)
def test_a_login_is_not_shown(address: str, shown: str) -> None:
    assert without_login(address) == shown
