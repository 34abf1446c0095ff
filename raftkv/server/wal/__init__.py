"""The write-ahead log. wal.py writes it, recovery.py reads it at startup, and frame.py defines its format."""
