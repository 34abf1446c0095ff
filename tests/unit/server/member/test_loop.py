"""Errors in callbacks that stop the member."""

import pytest

from raftkv.errors import Corruption, DiskFailure, NoSpace
from raftkv.server.member.loop import fatal_error_of


@pytest.mark.parametrize("error", [AssertionError("3.6"), DiskFailure(), Corruption()])
def test_a_broken_invariant_or_disk_in_any_callback_stops_the_member(error: BaseException) -> None:
    assert fatal_error_of({"message": "a callback failed", "exception": error}) is error


@pytest.mark.parametrize("error", [OSError(24, "Too many open files"), NoSpace(), ValueError(), None])
def test_other_errors_are_only_logged(error: BaseException | None) -> None:
    assert fatal_error_of({"message": "a callback failed", "exception": error}) is None
    assert fatal_error_of({"message": "no exception at all"}) is None
