"""Celery on a cluster of raftkv: broker (transport.py), result backend (backend.py) and scheduler (scheduler.py).
docs/celery.md is for users.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftkv.client.blocking.verbs import Guarded


def guard(task: Any) -> "Guarded":
    """Writes that the cluster refuses with FencingTokenStale once another worker may have got the task.

    For a task with `bind=True` and `acks_late=True`: others are acknowledged before they run. Raises NotHeld outside of
    a worker.
    """
    from raftkv.errors import NotHeld
    from raftkv.integrations.celery.address import find

    token = getattr(task.request, "raftkv_token", None)
    if token is None:
        raise NotHeld(
            "this task was not delivered by raftkv: guard() works in the worker, with a broker_url of raftkv://"
        )
    key, revision = token
    conf = task.app.conf
    return find(conf.broker_read_url, conf.broker_transport_options, conf.broker_use_ssl).kv.guarded(key, revision)
