"""Recognizes raftkv's own records among the keys that look like the entries of a lock, for clients and members.

A lock's entry is named after its lease (queue_entries.py), and so are the records below. Lists of locks leave them out,
and `--break` refuses them.
"""

import re
from typing import Final, NamedTuple


class OwnRecord(NamedTuple):
    """What a key is, provided that the key `evidence` exists."""

    what: str
    evidence: bytes
    """Empty if the key's name is proof enough. Otherwise a user's lock could have that name, too."""


# Each row has a pattern, what such a key is, and a template for the key of its evidence.
_RECORDS: Final = tuple(
    (re.compile(pattern, re.DOTALL), what, evidence)
    for pattern, what, evidence in (
        # jobs/placement/records.py
        (rb".+/raftkv\.fleet/[mgr]/.+", "a record of `raftkv job work`", b""),
        # client/recipes/base/idle_workers.py, and the claims of jobs and items
        (rb"(.+)/(?:c/[^/]+|idle)/[0-9a-f]+-[0-9a-f]{8}", "a record of a queue's worker", rb"\1/bell"),
        # integrations/celery/receiver.py
        (rb"(.+)/w/([0-9a-f]+)", "the record of a Celery worker", rb"\1/o/\2"),
        # rendezvous/torchrun/records.py
        (rb"rdzv/[^/]+\.nodes/g[0-9a-f]+/n/[0-9a-f]+", "the record of a training's node", b""),
    )
)


def own_record(key: bytes) -> OwnRecord | None:
    """The record that a key which is named after its lease may be, or None if it belongs to a user's lock."""
    for pattern, what, evidence in _RECORDS:
        if found := pattern.fullmatch(key):
            return OwnRecord(what, found.expand(evidence))
    return None
