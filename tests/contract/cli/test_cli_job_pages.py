"""`job list --after` prints the next page."""

import pytest

from tests.contract.messages import mentions


@pytest.mark.slow
def test_pages_in_both_directions(cli, recording_cluster):
    def ids(line):
        return "".join(job["id"] for job in cli("job", "list", *line.split(), "-o", "json").document)

    for name in "ebdac":
        cli("job", "submit", "x", "--id", name, "--label", f"vowel={name in 'ae'}")
    for state in ("", "--state queued", "--since 1h"):
        assert [ids(f"{state} --limit 2 {after}") for after in ("", "--after b", "--after a")] == ["eb", "da", "c"]
        assert ids(f"{state} --after c") == ""
        assert ids(f"{state} --newest-first --after a") == "dbe"
    assert ids("--label vowel=False --after e --limit 2") == "bd"


@pytest.mark.slow
def test_the_first_page_has_the_order_of_the_others_when_jobs_were_imported(cli, recording_cluster):
    def ids(*options):
        return "".join(job["id"] for job in cli("job", "list", *options, "-o", "json").document)

    for name in "ebdac":
        cli("job", "submit", "x", "--id", name)
    # An import stores the jobs in the order of their ids. With many jobs, it needs several transactions.
    lines = cli("export", "jobs/").stdout.splitlines(keepends=True)
    cli("del", "jobs/", "--prefix")
    for line in lines:
        assert cli("import", stdin=line).code == 0
    assert ids() == "ebdac"
    for options, expected in (((), "abcde"), (("--newest-first",), "edcba")):
        listed = ids("--limit", "2", *options)
        assert listed == ids("--limit", "2", "--after", "", *options)
        while page := ids("--limit", "2", "--after", listed[-1], *options):
            listed += page
        assert listed == expected


def test_a_page_needs_a_stored_job_and_a_plain_list(cli, recording_cluster):
    missing = cli("job", "list", "--after", "gone")
    assert missing.code == 3 and mentions(missing.stderr, "gone")
    assert cli("job", "list", "--after", "\udcff").code == 2
    for option in ("--active", "--summary"):
        assert cli("job", "list", option, "--after", "a").code == 2
