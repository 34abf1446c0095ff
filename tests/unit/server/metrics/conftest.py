"""In this folder, `server` is a member that runs in the process of the test."""

from tests.unit.server.metrics.scraping import server  # noqa: F401 (fixtures)
