"""Reads an etcd database for `raftkv snapshot restore`: bbolt.py reads the pages, contents.py interprets them."""
