"""The ordered tables in which the store keeps its data, in LMDB or in memory. Start with keyspace.py."""
