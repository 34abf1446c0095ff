"""Leases as replicated state. Their deadlines are kept by the leader (raftkv/server/replica/lessor.py)."""
