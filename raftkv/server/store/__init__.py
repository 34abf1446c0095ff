"""The replicated state machine on LMDB (docs/contributing/store.md).

store.py owns the state, apply.py changes it, and keyspace/keyspace.py lists its tables.
"""
