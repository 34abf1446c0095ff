"""Reads one figure that a member reports."""

import re

from raftkv_jepsen.machines.node import Node


def figure(node: Node, name: str) -> int:
    """One number without labels out of /metrics."""
    found = re.search(rf"^{name} (\S+)$", node.http_get("/metrics")[1], flags=re.MULTILINE)
    assert found, f"{name} is not in /metrics"
    return int(float(found[1]))
