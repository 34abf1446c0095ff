"""The usage of `raftkv limits`."""

import pytest

from raftkv_cli.commands.completion import completions
from raftkv_cli.commands.limits import read_changes


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (["get"], "unknown action 'get'"),
        (["set"], "set needs NAME=VALUE"),
        (["set", "leases_max", "5"], "write leases_max=VALUE"),
        (["set", "lease_max=5"], "lists them); did you mean leases_max?"),
        (["set", "leases_max=5", "leases_max=6"], "given twice"),
        (["set", "leases_max=0"], "must be a positive integer"),
        (["set", "value_bytes_max=4MB"], "64KiB, 1MiB"),
        (["set", "quota_bytes=9GiB"], "RAFTKV_LIMITS_QUOTA_BYTES"),
    ],
)
def test_bad_usage_is_explained(bad_usage, words, complaint):
    assert complaint in bad_usage("limits", *words)


def test_values_are_those_of_the_configuration():
    assert read_changes(["value_bytes_max=4 MiB", "limits.users_max=7"]) == {"value_bytes_max": 4 << 20, "users_max": 7}


def test_the_shell_completes_the_names():
    assert completions(["limits", ""]) == ["set"]
    assert completions(["limits", "set", "users_max=1", "txn"]) == ["txn_operations_max="]
