"""More on the subject of test_job_work.py of tests/contract: the tests that need internals."""

import os

import pytest

from raftkv_cli.jobs.work.state import Held, Record
from tests.contract.processes import job_site

site = job_site.site

pytestmark = pytest.mark.integration


@pytest.mark.long
def test_a_record_of_another_cluster_ends_no_lease(site, kv):
    lease = kv.lease_grant(600).id
    os.close(Record(site.folder / "state", "0123abcd").create(Held(site.queue, "m1:1", [lease])))
    site.worker("--state-dir", "state")
    site.ended(site.submit("true"))
    assert lease in kv.leases()
    assert not (site.folder / "state" / "0123abcd.job").exists()
