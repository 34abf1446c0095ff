"""How long a worker repeats a request that belongs to a task, while the cluster is unavailable or full.

Celery records a task as failed if its result cannot be stored or its successor cannot be sent. So these requests are
repeated until they succeed, unless the application has set a limit or the worker shuts down cold.
kombu is also used without Celery, so this module imports Celery only in a worker.
"""

import mmap
import sys
from functools import partial, wraps
from itertools import count
from traceback import walk_stack
from typing import Any, Callable, Final, Mapping, NamedTuple, ParamSpec, TypeVar

from raftkv.client.process import clock
from raftkv.client.recipes.base.outages import PAUSE_S, is_temporary
from raftkv.client.recipes.base.waiting import OutageLog
from raftkv.client.sansio.debug_log import warn
from raftkv.errors import AnswerDropped, NoSpace, RaftKVError, TooManyLeases

SHUTDOWN_S: Final = 30.0
"""How long a request is still repeated in a worker that shuts down, unless Celery waits for its task."""
WARM, COLD = 1, 2
NO_LIMIT: Final = float("inf")

P = ParamSpec("P")
T = TypeVar("T")

_stopping = mmap.mmap(-1, 1)
"""Celery does not tell the processes of a pool about a warm shutdown. They share this byte with their parent."""


def _on_shutdown(how: str = "Warm", **_: Any) -> None:
    _stopping[0] = max(_stopping[0], COLD if how == "Cold" else WARM)


def watch_for_shutdown() -> None:
    """In a worker, subscribe to Celery's shutdown signal. In other programs, do nothing."""
    if "celery.apps.worker" in sys.modules:
        from celery.signals import worker_shutting_down

        worker_shutting_down.connect(_on_shutdown)


def is_stopping() -> bool:
    """Whether this process belongs to a worker that shuts down."""
    return bool(_stopping[0])


def _current_task() -> Any:
    state = sys.modules.get("celery._state")
    return state and state.get_current_worker_task()


def is_in_task() -> bool:
    """Whether a worker runs a task in this thread, or reports its outcome."""
    task = _current_task()
    return task is not None and not task.request.is_eager


def _is_in_body_of_task() -> bool:
    """Whether the task's own function has called us. Celery has no signal for the moment in which it returns."""
    code = getattr(_current_task().run, "__code__", None)
    return code is None or any(frame.f_code is code for frame, _ in walk_stack(sys._getframe()))


def _is_soft_limit_of_ended_task(error: Exception) -> bool:
    if not is_in_task():
        return False
    from celery.exceptions import SoftTimeLimitExceeded

    return isinstance(error, SoftTimeLimitExceeded) and not _is_in_body_of_task()


def must_give_up() -> bool:
    """Whether the worker shuts down, and does not wait for this thread. A warm shutdown waits for tasks."""
    return _stopping[0] >= (COLD if is_in_task() else WARM)


def can_repeat(error: BaseException) -> bool:
    """Whether a request that is safe to repeat can succeed later."""
    return isinstance(error, RaftKVError) and (is_temporary(error) or isinstance(error, AnswerDropped))


class RetryPolicy(NamedTuple):
    """The limits in an outage, named as in a `retry_policy` of Celery. Times are in seconds."""

    max_retries: float = NO_LIMIT
    timeout: float = NO_LIMIT
    interval_start: float = PAUSE_S
    interval_step: float = 0.0
    interval_max: float = NO_LIMIT

    @classmethod
    def of(cls, policy: Mapping[str, Any]) -> "RetryPolicy":
        """Make the limits from a `retry_policy`."""
        return cls(**{name: policy[name] for name in cls._fields if policy.get(name) is not None})

    def repeat(self, what: str, attempt: Callable[[], T], *, before_task: bool = False) -> T:
        """Repeat `attempt` through an outage, and return its result. `what` describes the attempt for the log.

        Raises the last error when a limit is reached. In a task during a cold shutdown it raises Reject instead, so
        that Celery records no failure, and a task with `acks_late` runs again.

        A soft time limit does not abort the wait once the task's function has returned, so its result and successors
        are kept. `before_task` says that the function has not begun yet; then the limit aborts the wait.
        """
        try:
            return self._repeat(what, attempt)
        except Exception as error:
            if before_task or not _is_soft_limit_of_ended_task(error):
                raise
        return self._repeat(what, attempt)  # Celery raises the soft time limit only once

    def _repeat(self, what: str, attempt: Callable[[], T]) -> T:
        begun, retries, log = clock.monotonic(), count(), None
        while True:
            try:
                return attempt()
            except RaftKVError as error:
                if not can_repeat(error):
                    raise
                waited_s, pause_s = clock.monotonic() - begun, PAUSE_S
                if must_give_up() and waited_s >= SHUTDOWN_S:
                    warn("the worker shuts down, and could not %s: %s", what, error)
                    if is_in_task():
                        from celery.exceptions import Reject

                        raise Reject(f"could not {what}: {error}", requeue=True) from error
                    raise
                if not isinstance(error, (NoSpace, TooManyLeases)):  # Celery's limits are for lost connections
                    retry = next(retries)
                    if retry >= self.max_retries or waited_s >= self.timeout:
                        raise
                    pause_s = min(self.interval_start + retry * self.interval_step, self.interval_max)
                log = log or OutageLog(f"still trying to {what}")
                log.on_failure(error)
                clock.sleep(pause_s)


def for_messages(request: Callable[P, T]) -> Callable[P, T]:
    """Decorate a step of sending a message, so that a task repeats it unless the application configures retries."""

    @wraps(request)
    def call(*args: P.args, **options: P.kwargs) -> T:
        if not is_in_task():
            return request(*args, **options)
        conf = _current_task().app.conf
        is_limited = not conf.task_publish_retry or conf.value_set_for("task_publish_retry_policy")
        policy = RetryPolicy(max_retries=0 if is_limited else NO_LIMIT)
        return policy.repeat("send a message", partial(request, *args, **options))

    return call


def of_results(conf: Any) -> RetryPolicy:
    """Make the limits from the settings of the result backend."""
    policy = RetryPolicy.of(conf.result_backend_transport_options.get("retry_policy") or {})
    limit = conf.result_backend_max_retries
    if conf.result_backend_always_retry:
        return policy if limit == NO_LIMIT else policy._replace(max_retries=0)  # Celery counts the retries itself
    if (
        conf.value_set_for("result_backend_always_retry")
        and "retry_policy" not in conf.result_backend_transport_options
    ):
        limit = 0
    return policy._replace(max_retries=min(policy.max_retries, limit))
