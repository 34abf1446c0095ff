"""What `job claim` reports after each exit code of its command."""

import pytest

from raftkv_cli.supervision.exit_cause import Outcome


@pytest.mark.parametrize(("code", "state"), [(0, "succeeded"), (1, "failed"), (75, "queued"), (99, "queued")])
def test_only_75_and_the_requeue_exit_code_use_no_attempt(cli, recording_cluster, monkeypatch, code, state):
    monkeypatch.setattr("raftkv_cli.jobs.claim.run_command", lambda *_, **__: Outcome(code))
    jobs = recording_cluster.kv.jobs("jobs")
    jobs.submit("train", job_id="-lr", attempts=1)
    assert cli("job", "claim", "--id=-lr", "--requeue-exit-code", "99", "--", "true").code == code
    assert jobs.show("-lr").state == state
