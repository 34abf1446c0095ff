"""The init method with its defaults."""

import raftkv

from .programs import SCRIPTS, finish


def test_the_store_is_of_one_start_and_outlasts_the_timeout_of_the_group(shared_cluster, fork):
    said = finish(fork(str(SCRIPTS / "sub_groups.py"), f"raftkv://{shared_cluster.endpoints}/sub-groups"))
    assert "earlier start" not in said
    with raftkv.Client(shared_cluster.endpoints) as kv:
        (ranks,) = (key for key in kv.get_prefix("rdzv/sub-groups.") if key.key.endswith(b"/ranks"))
        assert kv.lease_ttl(ranks.lease).ttl > 1800
