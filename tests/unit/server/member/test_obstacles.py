"""Which values of `join` are reported as outdated."""

import pytest

from raftkv.server.member.obstacles import outdated_join

MEMBERS = [{"name": f"n{number}", "address": address} for number, address in enumerate(("a:1", "b:1", "c:1", ""), 1)]


def test_a_member_that_has_moved_is_named():
    assert "lacks n1 at a:1, and has old:1" in outdated_join(["old:1", "b:1", "c:1"], "n2", MEMBERS)


@pytest.mark.parametrize("join", ["", "balancer:1", "a:1", "a:1 b:1 c:1 removed:1", "a:1 own:1 c:1", "x:1 y:1 z:1"])
def test_other_lists_are_not_reported(join):
    assert not outdated_join(join.split(), "n2", MEMBERS)
