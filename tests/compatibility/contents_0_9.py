"""The data that version 0.9 stores and 0.8 does not, and the work that shows that it acts in a later version.

The record of an interrupted notification is not here, because a member would finish it: surface-0.9.json has its form.
What a dispatcher leaves in Slurm and Kubernetes is in test_old_launches.py.
"""

import signal
from contextlib import suppress

import raftkv

from .common import PUBLISHED, READY_SECONDS_MAX, STOPPED, outcome
from .contents import kept_lease, revoke_short_leases
from .contents_0_4 import connect

FOLDER = "s3://results.invalid"
"""raftkv opens nothing below a URL, so the results need no files."""
POINTER, OTHER_POINTER = f"{PUBLISHED}model.pt", f"{PUBLISHED}other.pt"


def use_0_9(root: raftkv.Client) -> None:
    """Published results with their records, and an item whose only claim was stopped."""
    leases_before = set(root.leases())
    for pointer, shard in ((POINTER, "a"), (POINTER, "b"), (OTHER_POINTER, "c")):
        publish(root, pointer, shard)

    items = root.queue(STOPPED, attempts=1, lease=kept_lease(root))
    items.put("was-stopped")
    with suppress(SystemExit), items.claim(0) as item, raftkv.stoppable(item):
        signal.raise_signal(signal.SIGUSR1)
    revoke_short_leases(root, leases_before)


def publish(root: raftkv.Client, pointer: str, shard: str) -> list[str | None]:
    """The earlier result that each call of the merge has got."""
    merged: list[str | None] = []
    with root.lock(f"{PUBLISHED}lock", timeout=READY_SECONDS_MAX) as lock:
        lock.publish(pointer, lambda old, new: merged.append(old), folder=FOLDER, once=f"{PUBLISHED}merged/{shard}")
    return merged


def finish_0_9(endpoints: str) -> None:
    """Raises AssertionError for a wrong result."""
    with connect(endpoints) as root:
        finish_merges(root)
        finish_stopped_item(root)


def finish_merges(root: raftkv.Client) -> None:
    """A new input is merged into the stored result. The stored records hold until their pointer is replaced."""
    stored = f"{FOLDER}/{root.get(POINTER).decode()}"
    assert [publish(root, POINTER, shard) for shard in "abdad"] == [[], [], [stored], [], []]
    assert outcome(lambda: publish(root, POINTER, "c")) == "invalid_request"
    root.delete(POINTER)
    root.delete(f"raftkv.results/{POINTER}")  # While it exists, the remaining records forbid a new start.
    assert publish(root, POINTER, "e") == [None]
    assert outcome(lambda: publish(root, POINTER, "a")) == "invalid_request"


def finish_stopped_item(root: raftkv.Client) -> None:
    """The item still has its one attempt, and no second one."""
    with root.queue(STOPPED, attempts=1) as items:
        items.claim(0).nack()
        assert outcome(lambda: items.claim(0)) == "not_acquired"
        assert [item.value for item in items.failed()] == [b"was-stopped"]
