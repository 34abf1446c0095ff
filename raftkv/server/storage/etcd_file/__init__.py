"""Reads the database of an etcd member, for `raftkv snapshot restore`: its pages, and then what they mean."""
