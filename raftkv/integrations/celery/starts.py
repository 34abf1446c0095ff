"""Acknowledges a message in the cluster before a worker starts its task.

Without `acks_late`, Celery only schedules the acknowledgement, and starts the task. If the task crashes the worker or
holds the GIL, the message goes to the next worker. So the process that runs the task first deletes the message, and
starts only if the message was still there. No signal of Celery can delay a task, so this wraps the pool's `on_apply`.

That write would cost a pool of processes a fifth of its throughput, and there tasks cannot block the event loop. So by
default such a pool deletes first only a redelivered message, such as one whose task has crashed a whole worker.
"""

from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Callable

from billiard.einfo import ExceptionInfo
from celery import current_app, signals
from celery.concurrency.base import BasePool
from celery.exceptions import Ignore
from celery.utils.log import get_logger
from celery.worker.request import Request

from raftkv.client.process.private_names import require
from raftkv.errors import RaftKVError
from raftkv.integrations.celery.puller import Puller
from raftkv.integrations.celery.receiver import OUTAGE_S

if TYPE_CHECKING:
    from raftkv import Client

IN_PROCESS = frozenset(f"celery.concurrency.{name}" for name in ("solo", "thread", "gevent", "eventlet"))

logger = get_logger(__name__)

require(
    "celery",
    "5.7",
    {
        BasePool: "on_apply",
        Request: "._on_ack ._on_reject message on_accepted",
        Request.execute_using_pool: ".accept_callback",
    },
)


def install() -> None:
    """Wrap the pool of each worker in this process when that worker becomes ready."""
    signals.worker_ready.connect(_wrap_pool)


def _wrap_pool(sender: Any, **details: Any) -> None:
    pool, connection = sender.pool, sender.connection
    if connection.transport.driver_type == "raftkv":
        is_in_process = any(kind.__module__ in IN_PROCESS for kind in type(pool).__mro__)
        confirms = connection.transport_options.get("confirm_ack", is_in_process or None)
        pool.on_apply = partial(_apply, pool.on_apply, is_in_process, confirms)


def _apply(
    on_apply: Callable[..., Any], is_in_process: bool, confirms: bool | None, target: Any, *args: Any, **options: Any
) -> Any:
    accept: Any = options.get("accept_callback")
    request: Any = getattr(accept, "__self__", None)
    message: Any = getattr(request, "message", None)
    if message is None or "raftkv_token" not in message.headers:
        return on_apply(target, *args, **options)
    puller = message.channel.puller
    if confirms is None:
        confirms = bool(message.delivery_info.get("redelivered"))
    if confirms and not request.task.acks_late:
        hostname = message.channel.connection.client.hostname
        target = partial(_start_once, hostname, message.headers["raftkv_token"][0], target)
        options["accept_callback"] = partial(_accept, puller, message.delivery_tag, accept)
    if is_in_process:
        # Settle directly. Celery would leave that to its event loop, which the next task may block.
        request._on_ack, request._on_reject = message.ack_log_error, message.reject_log_error
        target = partial(_start_settled, puller, target)
    return on_apply(target, *args, **options)


def _accept(puller: Puller, tag: str, accept: Callable[..., Any], *args: Any) -> None:
    # If the puller deleted the message too, `_start_once` could not tell that from a take by another worker.
    puller.forget(tag)
    accept(*args)


def _start_settled(puller: Puller, trace: Callable[..., Any], *args: Any) -> Any:
    with suppress(RaftKVError):  # the puller tries again, and closes the connection if it fails, too
        puller.flush()
    return trace(*args)


def _start_once(hostname: str, key: str, trace: Callable[..., Any], name: str, task_id: str, *args: Any) -> Any:
    try:
        was_held = _client_of(current_app._get_current_object(), hostname).delete(key, timeout=OUTAGE_S)
    except RaftKVError as error:
        logger.error("%s[%s] is not started, because it could not be acknowledged: %s", name, task_id, error)
    else:
        if was_held:
            return trace(name, task_id, *args)
        logger.warning("%s[%s] is not started here: its message has gone back to the queue", name, task_id)
    try:
        raise Ignore
    except Ignore:
        return 1, ExceptionInfo(), 0.0  # as Celery's tracer reports a task that leaves no state


@cache
def _client_of(app: Any, hostname: str) -> "Client":
    """Return the client for `hostname`, the URL that the worker uses now. It may have failed over to that URL."""
    connection = app.connection_for_read()
    for url in list(connection.alt):
        if connection.hostname != hostname:
            connection.switch(url)
    client: Client = connection.transport.kv
    return client
