"""`raftkv job declare-gone`."""

import pytest


@pytest.mark.slow
def test_a_worker_that_renews_its_lease_keeps_its_job(cli, recording_cluster):
    jobs = recording_cluster.kv.jobs("train", worker="gpu-1:7", ttl=300)
    jobs.submit("x", job_id="a")
    with jobs.claim(0):
        refused = cli("job", "declare-gone", "gpu-1")
        assert refused.code == 1
        assert "gpu-1:7" in refused.stderr
        misspelled = cli("job", "declare-gone", "gpu1", "-o", "json")
        assert misspelled.document == {"ok": True, "jobs": []}
        assert "gpu-1" in misspelled.stderr
        assert jobs.show("a").state == "running"
