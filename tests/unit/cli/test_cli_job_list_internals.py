"""More on the subject of test_cli_job_list.py of tests/contract: the tests that need internals."""

from raftkv_cli.jobs.listing import elapsed


def test_times_are_written_as_squeue_does():
    assert [*map(elapsed, (-1, 435, 11_235, 183_600))] == ["0:00", "7:15", "3:07:15", "2-03:00:00"]
