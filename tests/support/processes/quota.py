"""The quota for tests that fill the store."""

MIB = 1024 * 1024
QUOTA = {"RAFTKV_LIMITS_QUOTA_BYTES": str(8 * MIB), "RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "50"}
