"""The greeting of the native protocol, for tests of the client's side."""

GREETING = {
    "protocol": 1,
    "version": "0.1.0",
    "cluster_id": 7,
    "cluster_name": "prod",
    "member_id": 1,
    "member_name": "n1",
    "leader": {"id": 1, "name": "n1", "address": "a:1"},
    "members": [{"id": 1, "name": "n1", "address": "a:1"}, "odd"],
    "limits": {"key_bytes_max": 10, "value_bytes_max": 100, "request_bytes_max": 150, "session_ttl_ms": 5000},
}
