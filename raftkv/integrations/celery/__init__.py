"""Celery on a raftkv cluster: the broker (`Transport`), the result backend (`Backend`) and beat's `Scheduler`.

Programs select them with a `raftkv://` URL in `broker_url` and `result_backend`, and with `celery beat -S raftkv`.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftkv.api.blocking.verbs_writes import Guarded


def guard(task: Any) -> "Guarded":
    """Return write operations that the cluster refuses once another worker may have received this task.

    Args:
        task: The running task. It needs `bind=True` and `acks_late=True`, because other tasks are acknowledged before
            they run.

    Returns:
        The guarded operations. They raise FencingTokenStale when this worker no longer holds the task's message.

    Raises:
        NotHeld: The task was not delivered to a worker by raftkv's broker.

    Examples:
        ```python
        @app.task(bind=True, acks_late=True)
        def publish(self, version):
            guard(self).put("model/current", version)
        ```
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
