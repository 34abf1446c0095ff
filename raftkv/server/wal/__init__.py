"""The write-ahead log. wal.py writes it, recovery.py reads it after a start,
frame.py describes what one sync writes.
"""
