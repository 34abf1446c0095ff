"""The check of the fault that copies a client process."""

import pytest

from raftkv_jepsen.nemesis.copies import check_answers


@pytest.mark.parametrize("answers", ["", "2 1 3", "1 unknown 3", "1 unknown 2"])
def test_increments_that_were_applied_once_pass(answers):
    check_answers(answers.split())


@pytest.mark.parametrize(("answers", "said"), [("1 2 2", "were lost"), ("1 unknown 4", "reached 4")])
def test_a_lost_or_doubled_increment_is_found(answers, said):
    with pytest.raises(AssertionError, match=said):
        check_answers(answers.split())
