"""Runs a store's compaction to its end."""

from tests.unit.server.store.stores import Driver


def remove_all(driver: Driver) -> int:
    """Run the compaction to its end. Returns the number of commits."""
    commits = 0
    while driver.store.compaction.has_work or driver.store.compaction.has_changes:
        driver.store.compaction.step()
        if driver.store.compaction.wants_commit:
            driver.commit()
            commits += 1
    return commits
