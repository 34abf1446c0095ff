"""A job's history names the user of each change, as far as the job's size allows."""

from dataclasses import replace

import pytest

from raftkv.client.tls import Tls, TlsConnector
from raftkv.jobs.model.job import DOCUMENT_BYTES_MAX, NO_WORKER, Job
from raftkv.jobs.storage.table import JobTable
from tests.unit.jobs.user_queues import jobs_of


async def test_each_entry_has_the_user_who_wrote_it(memory_cluster):
    ann, bob, nobody = (jobs_of(memory_cluster, login=login) for login in (("ann", "pw"), ("bob", "pw"), None))
    await ann.submit("x", job_id="a")
    await nobody.cancel("a")
    await bob.retry("a")
    await (await ann.claim()).complete("done")
    history = (await nobody.show("a")).history
    assert [(line["state"], line.get("user")) for line in history[-5:]] == [
        ("queued", "ann"),
        ("cancelled", None),
        ("queued", "bob"),
        ("running", "ann"),
        ("succeeded", "ann"),
    ]


async def test_a_certificate_names_the_user(memory_cluster, tmp_path):
    path = str(tmp_path / "own.pem")
    issued = pytest.importorskip("trustme").CA().issue_cert("host", common_name="zoë")
    issued.private_key_and_cert_chain_pem.write_to_path(path)
    jobs = jobs_of(memory_cluster, tls=TlsConnector(Tls(cert_file=path, key_file=path)))
    await jobs.submit("x", job_id="a")
    assert {line["user"] for line in (await jobs.show("a")).history} == {"zoë"}


async def test_the_history_omits_the_user_for_a_full_document_or_an_automatic_change(memory_cluster):
    job = Job("a", "").submitted("w")
    assert job.signed("ann", None).has_entry(job.history[0])
    full = replace(job, payload="x" * (DOCUMENT_BYTES_MAX - len(job.pack())))
    jobs = jobs_of(memory_cluster, login=("ann", "pw"))
    written = await JobTable(jobs.kv, b"jobs/").write(None, full)
    assert await jobs.show("a") == written == replace(full, revision=written.revision)
    expired = job.cancelled(NO_WORKER)
    assert expired.signed("ann", job) == expired


@pytest.mark.parametrize("login", [None, ("ann", "pw")])
async def test_a_change_encodes_the_document_once(memory_cluster, monkeypatch, login):
    jobs, packed, pack = jobs_of(memory_cluster, login=login), [], Job.pack
    await jobs.submit("x", job_id="a")
    monkeypatch.setattr(Job, "pack", lambda job: packed.append(job.state) or pack(job))
    await (await jobs.claim()).complete()
    assert packed == ["running", "succeeded"]
