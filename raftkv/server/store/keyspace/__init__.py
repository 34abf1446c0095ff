"""The tables below the store, in LMDB or in memory. Start with keyspace.py."""
