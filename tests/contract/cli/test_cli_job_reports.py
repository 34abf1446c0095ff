"""`raftkv job report-waiting` and `fail-attempt`."""


def test_reports_need_the_revision_and_are_shown_as_plain_text(cli, recording_cluster):
    jobs = recording_cluster.kv.jobs("jobs")
    first = str(jobs.submit("x", job_id="a", attempts=1).revision)
    reported = cli("job", "report-waiting", "a", "pod-812\x1b[2J", "--link", "u\x1b[2J", "--if-revision", first)
    assert (reported.code, reported.stdout) == (0, b"queued\n")
    for words in (["show", "a"], ["list"], ["list", "--active", "--queue", "jobs"]):
        shown = cli("job", *words).stdout
        assert b"pod-812" in shown and b"\x1b" not in shown
    for action in ("report-waiting", "fail-attempt"):
        assert cli("job", action, "a", "text").code == 2
        assert cli("job", action, "a", "text", "--if-revision", first).code == 1
        assert cli("job", action, "missing", "text", "--if-revision", first).code == 3
    assert (
        cli("job", "fail-attempt", "a", "no image", "--if-revision", str(jobs.show("a").revision)).stdout == b"failed\n"
    )
    shown = cli("job", "show", "a").stdout
    assert b"error: no image" in shown and b"pod-812" in shown
