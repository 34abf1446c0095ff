"""Members of the tests run the build that the tests themselves import: `make test-compiled` relies on it."""

import pytest

from raftkv.server.member.build import BUILD

pytestmark = pytest.mark.integration


def test_members_run_the_build_under_test(healthy):
    assert {status["build"] for status in healthy.statuses().values()} == {BUILD}
