"""The logger `raftkv.client` says where calls go, and nothing of what they carry."""

import logging


async def test_connections_and_retries_are_logged(fake_cluster, open_client, caplog):
    caplog.set_level(logging.DEBUG, "raftkv.client")
    fake_cluster.passwords = {"ann": "secret-password"}
    kv = open_client(fake_cluster.endpoints, timeout=3.0, user="ann", password="secret-password")
    first, second = fake_cluster.members[:2]
    await kv.put("secret-key", "secret-value")
    fake_cluster.leader = second
    await kv.put("secret-key", "secret-value")
    second.script.append("lose")
    await kv.put("secret-key", "secret-value")
    assert f"{first.address}: connected to member n1" in caplog.text
    assert f"{first.address}: not_leader; switching to {second.address} after " in caplog.text
    assert f"{second.address}: connection lost" in caplog.text
    assert {record.name for record in caplog.records if "secret" in record.getMessage()} == set()


async def test_a_retry_is_not_logged_above_debug_level(fake_cluster, open_client, caplog):
    caplog.set_level(logging.INFO, "raftkv.client")
    kv = open_client(fake_cluster.endpoints, timeout=3.0)
    fake_cluster.members[0].script.append("lose")
    await kv.put("k", "v")
    assert [record for record in caplog.records if record.name == "raftkv.client"] == []
