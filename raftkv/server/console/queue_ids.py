"""Decodes the id of a queue in the path of a route."""

from raftkv.errors import InvalidRequest
from raftkv.server.console.call import from_id, split_kind


def queue_of(queue_id: str) -> tuple[str, bytes]:
    """The kind and the name of a queue. Raises InvalidRequest."""
    kind, name = split_kind(from_id(queue_id), "jobs", "queue")
    if not name:
        raise InvalidRequest("this is not the id of a queue")
    return kind, name


def job_queue_of(queue_id: str) -> bytes:
    """The name of a job queue. Raises InvalidRequest, also for a plain queue."""
    kind, name = queue_of(queue_id)
    if kind != "jobs":
        raise InvalidRequest("this is the id of a plain queue, but the route needs that of a job queue")
    return name
