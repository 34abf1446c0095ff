"""Files with data of the cluster, which only their owner may read: they contain values and password hashes."""

import os


def private(path: str, flags: int) -> int:
    """An `opener` for `open`. A file that exists already keeps its mode."""
    return os.open(path, flags, 0o600)
