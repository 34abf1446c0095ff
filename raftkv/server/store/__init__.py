"""The replicated state machine on LMDB (docs/contributing/store.md). apply.py changes it, store.py owns it, keyspace.py
lists the tables.
"""
