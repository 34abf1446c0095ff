"""Tasks of Airflow 3 that wait for a pool in the triggerer, and hold their grant while they run on a worker.

A request belongs to a shared lease, so any process that knows the two ids can continue it: another triggerer, and then
the worker. Nobody renews the lease between the trigger's event and the start of the task, so its TTL is the time for
this hand-over. After any failure, and whatever a user does to the task, the grant is freed within one TTL.
"""

import asyncio
import os
import secrets
import signal
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, AsyncIterator, Callable, Final, Mapping, Sequence

import raftkv
from raftkv.client.process import fork
from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.outages import through_outages
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.recipes.pool import AsyncPool
from raftkv.errors import InvalidRequest, LockLost, MissingExtra, NotAcquired, RaftKVError
from raftkv.integrations.waiting import new_request_id, report

try:
    from airflow.providers.standard.operators.python import PythonOperator
    from airflow.sdk import BaseOperator
    from airflow.sdk.bases.decorator import DecoratedOperator, task_decorator_factory
    from airflow.sdk.exceptions import TaskDeferred
    from airflow.triggers.base import BaseTrigger, TriggerEvent
except ImportError as error:
    raise MissingExtra(f"this needs Airflow 3 ({error}): pip install '.[airflow]' in raftkv's clone") from None

TTL_S: Final = 60.0
"""The default TTL: longer than Airflow needs to replace a triggerer (30 s), or to start a task on a free worker."""
DEFERRED_S_MIN: Final = 10.0
"""The shortest time for which a task stays deferred.

A worker can take 5 s to report that it has deferred a task. If the task runs again before that, the scheduler fails it.
"""
HANDOVERS_MAX: Final = 6
"""How many hand-overs from the trigger to a worker a task may miss. Each attempt doubles the TTL."""
OPTIONS: Final = ("also", "avoid", "tenant", "priority_class", "weight", "staleness", "max_wait", "max_run", "ttl")
LOST_CHECK_S: Final = 1.0


class _GrantLost(SystemExit):
    """Stops a task. `except Exception` does not catch it, and an event loop passes it on from any callback."""


class _PoolThatKeepsRequests(AsyncPool):
    """A triggerer that stops cancels its triggers, and the next one must find their requests at their places."""

    async def _withdraw(self, name: str, lease: LeaseHandle) -> None:
        """Leave the request to its lease, and to `GrantTrigger.on_kill`."""


class GrantTrigger(BaseTrigger):
    """The trigger in which a deferred task waits for its grant. `PoolMixin` creates it.

    It fires with an empty event when the request is granted, or with an `error` when the cluster has dropped or refused
    the request. It keeps waiting through outages, and fires after 10 seconds at the earliest.

    Args:
        pool: The name of the pool.
        arguments: The arguments of `Pool.acquire`, including a `request_id`.
        lease_id: The id of the request's lease, which the triggerer and then the worker renew.
        ttl: The TTL of that lease, in seconds. The worker has this long to start the task.
    """

    def __init__(self, pool: str, arguments: dict[str, Any], lease_id: int, ttl: float) -> None:
        super().__init__()
        self.pool, self.arguments, self.lease_id, self.ttl = pool, arguments, lease_id, ttl

    def serialize(self) -> tuple[str, dict[str, Any]]:
        state = {"pool": self.pool, "arguments": self.arguments, "lease_id": self.lease_id, "ttl": self.ttl}
        return f"{__name__}.GrantTrigger", state

    async def run(self) -> AsyncIterator[TriggerEvent]:
        event = {}
        earliest_at = monotonic() + DEFERRED_S_MIN
        try:
            async with raftkv.connect() as kv:
                # The worker has already reached the cluster. So a new triggerer treats a failure to connect as an
                # outage, and waits.
                kv._kv_engine.cluster_view.was_reached = True
                reporter = asyncio.create_task(report(kv, self.pool, self.arguments["request_id"], self.log.info))
                try:
                    wait = partial(self._wait, kv, earliest_at)
                    await through_outages(kv, Deadline(None), f"a grant of pool {self.pool!r}", wait)
                finally:
                    reporter.cancel()
                    await asyncio.wait([reporter])
        except RaftKVError as error:
            event["error"] = str(error)
        await asyncio.sleep(earliest_at - monotonic())
        yield TriggerEvent(event)

    async def _wait(self, kv: raftkv.AsyncClient, earliest_at: float) -> None:
        while True:
            with suppress(LockLost):  # `acquire` cannot replace this lease, whose id the worker has to know
                async with kv.lease(self.ttl, shared_id=self.lease_id) as lease:
                    await _PoolThatKeepsRequests(kv, self.pool).acquire(**self.arguments, lease=lease)
                    await asyncio.sleep(earliest_at - monotonic())  # inside the block, so that the lease is renewed
                    return

    async def on_kill(self) -> None:
        """Withdraw the request. Airflow calls this when a user has cleared the task, or set its state."""
        # This withdraws only a waiting request: a second triggerer may have handed a granted one to the worker.
        with suppress(RaftKVError):
            async with raftkv.connect() as kv:
                await kv.pool(self.pool).release(self.arguments["request_id"])


class PoolMixin(BaseOperator):
    """Makes an operator run with a grant of a raftkv pool. Put it first among the base classes.

    If the pool is busy, the task defers and waits in the triggerer, so it takes no worker slot. While it runs, the
    grant is `context["grant"]`, and commands find it in RAFTKV_GRANT_ID, RAFTKV_GRANT_KEY, RAFTKV_GRANT_TOKEN and
    RAFTKV_GRANT_MACHINE. The three arguments of this class can be templates, or results of other tasks.

    The task fails with NotAcquired after `max_wait`. If the grant is lost, `on_kill` is called, a `SystemExit` stops
    the task, and the task fails with LockLost. The other operator must not defer itself: set `deferrable=False`.

    Args:
        raftkv_pool: The name of the pool.
        demand: The amount of each resource, such as `{"gpu": 2}`.
        pool_options: Further arguments of `Pool.acquire`, out of `also`, `avoid`, `tenant`, `priority_class`, `weight`,
            `staleness`, `max_wait`, `max_run` and `ttl`. Here `ttl` is 60 seconds by default, and is also the time that
            a worker has to start the task after the grant.
        **arguments: The arguments of the other operator.

    Examples:
        ```python
        class GpuBash(PoolMixin, BashOperator):
            pass


        GpuBash(task_id="train", raftkv_pool="gpu", demand={"gpu": 2}, bash_command="./train")
        ```
    """

    template_fields: Sequence[str] = ("raftkv_pool", "demand", "pool_options")
    _grant: raftkv.Grant | None = None
    """The grant, while the task runs."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if cls.execute is not PoolMixin.execute:
            raise TypeError(
                f"{cls.__name__} would run without its grant: put PoolMixin first, "
                "and `execute` in a base class after it"
            )
        fields = (field for base in (cls, *cls.__bases__) for field in getattr(base, "template_fields", ()))
        cls.template_fields = tuple(dict.fromkeys(fields))

    def __init__(
        self,
        *,
        raftkv_pool: str,
        demand: Mapping[str, int],
        pool_options: Mapping[str, Any] | None = None,
        **arguments: Any,
    ) -> None:
        super().__init__(**arguments)
        self.raftkv_pool = raftkv_pool
        self.demand = demand
        self.pool_options = pool_options

    def execute(self, context: Any) -> Any:
        return self._run_or_defer(context, *self._new_request(context), handovers=0)

    def execute_granted(self, context: Any, event: dict[str, str], ids: Sequence[Any], handovers: int) -> Any:
        """Airflow calls this on a worker when the trigger has fired."""
        if "error" in event:
            raise NotAcquired(event["error"])
        return self._run_or_defer(context, *ids, handovers=handovers)

    def _new_request(self, context: Any) -> tuple[str, int]:
        """Make new ids for a request and for its lease."""
        names = ["airflow", self.dag_id, self.task_id]
        if (instance := context.get("ti")) is not None:
            names += [instance.run_id, *([] if instance.map_index in (None, -1) else [str(instance.map_index)])]
        return new_request_id(*names), 1 + secrets.randbits(62)

    def _arguments(self) -> tuple[dict[str, Any], float]:
        """Return the arguments for `acquire`, and the TTL in seconds. Raises InvalidRequest."""
        options = dict(self.pool_options or {})
        if unknown := sorted(options.keys() - OPTIONS):
            raise InvalidRequest(f"pool_options can have {', '.join(OPTIONS)}, not {', '.join(unknown)}")
        ttl_s = _numbers(options.pop("ttl", TTL_S))
        for name in options.keys() & {"also", "weight", "staleness", "max_wait", "max_run"}:
            options[name] = _numbers(options[name])
        return {"demand": _numbers(self.demand), **options}, ttl_s

    def _run_or_defer(self, context: Any, request_id: str, lease_id: int, *, handovers: int) -> Any:
        arguments, ttl_s = self._arguments()
        with raftkv.Client() as kv, kv.lease(ttl_s, shared_id=lease_id) as lease:
            try:
                # This returns the grant that the trigger has obtained. If there is none, it makes a new request, which
                # succeeds if the pool is free.
                grant = kv.pool(self.raftkv_pool).acquire(**arguments, timeout=0, lease=lease, request_id=request_id)
            except NotAcquired:
                pass
            else:
                return self._run(context, grant)
        if handovers == HANDOVERS_MAX:
            raise NotAcquired(
                f"{handovers} grants have ended before a worker started the task: add workers, or raise ttl or max_run"
            )
        if handovers:
            self.log.warning("%s has ended before a worker started the task, so the task waits again", request_id)
        request_id, lease_id = self._new_request(context)
        trigger = GrantTrigger(
            self.raftkv_pool, {**arguments, "request_id": request_id}, lease_id, ttl_s * 2**handovers
        )
        state = {"ids": [request_id, lease_id], "handovers": handovers + 1}
        return self.defer(trigger=trigger, method_name="execute_granted", kwargs=state)

    def _run(self, context: Any, grant: raftkv.Grant) -> Any:
        variables = {"ID": grant.id, "KEY": os.fsdecode(grant.key), "TOKEN": grant.token, "MACHINE": grant.machine}
        with grant:
            try:
                # Templates are rendered before the grant exists, so it is passed in variables. That is safe, because
                # the task has this process to itself.
                os.environ.update({f"RAFTKV_GRANT_{name}": str(value) for name, value in variables.items()})
                context["grant"] = self._grant = grant
                self.log.info("%s is granted, with token %d", grant.id, grant.token)
                fork.new_thread("raftkv-lost", self._stop_when_lost, grant).start()
                return super().execute(context)
            except _GrantLost as stop:
                raise LockLost(str(stop)) from stop
            except TaskDeferred:
                raise InvalidRequest(
                    "an operator that defers itself would go on without its grant: set deferrable=False"
                ) from None
            finally:
                self._grant = None

    def _stop_when_lost(self, grant: raftkv.Grant) -> None:
        while self._grant is grant and not grant.lost.wait(LOST_CHECK_S):
            pass
        if self._grant is grant and callable(signal.getsignal(signal.SIGTERM)):
            os.kill(os.getpid(), signal.SIGTERM)  # Airflow's handler calls `on_kill` in the thread of the task

    def on_kill(self) -> None:
        """Stop the task with an exception, so that it releases its grant.

        Otherwise Airflow would kill the process, and the grant would stay until its lease expires.
        """
        grant, self._grant = self._grant, None
        try:
            super().on_kill()
        finally:  # the task could catch an error of the operator's `on_kill`, and go on
            if grant is not None and grant.lost.is_set():
                raise _GrantLost(f"grant {grant.id!r} was lost")
            if grant is not None:
                raise SystemExit("the task was killed")


def _numbers(value: Any) -> Any:
    """Convert text, which a template produces, to a number; in a mapping, convert each value. Raises InvalidRequest."""
    if isinstance(value, Mapping):
        return {name: _numbers(each) for name, each in value.items()}
    if not isinstance(value, str):
        return value
    try:
        return int(value) if value.strip().isdigit() else float(value)
    except ValueError:
        raise InvalidRequest(f"demand and pool_options need a number, not {value!r}") from None


class PoolOperator(PoolMixin, PythonOperator):
    """A PythonOperator that runs with a grant of a raftkv pool.

    It takes the arguments of `PoolMixin` (`raftkv_pool`, `demand`, `pool_options`) and those of PythonOperator. A
    callable that has a parameter `grant` receives the grant.

    Examples:
        ```python
        PoolOperator(task_id="train", raftkv_pool="gpu", demand={"gpu": 2}, python_callable=train)
        ```
    """


class _DecoratedPoolOperator(PoolMixin, DecoratedOperator, PythonOperator):
    custom_operator_name = "@pool_task"

    def __init__(self, *, python_callable: Any, op_args: Any, op_kwargs: Any, **arguments: Any) -> None:
        call = {"python_callable": python_callable, "op_args": op_args, "op_kwargs": op_kwargs}
        super().__init__(kwargs_to_upstream=call, **call, **arguments)  # both base classes need the call


def pool_task(
    raftkv_pool: str, demand: Mapping[str, int], pool_options: Mapping[str, Any] | None = None, **arguments: Any
) -> Callable[[Callable[..., Any]], Any]:
    """Decorate a function as Airflow's `@task` does, and run it with a grant of a raftkv pool.

    A function that has the parameter `grant=None` receives the grant. The task waits and fails as with `PoolMixin`.

    Args:
        raftkv_pool: The name of the pool.
        demand: The amount of each resource, such as `{"gpu": 2}`.
        pool_options: Further arguments of `Pool.acquire`, as for `PoolMixin`. None uses the defaults.
        **arguments: The arguments of `@task`.

    Returns:
        The decorator.

    Examples:
        ```python
        @pool_task("gpu", {"gpu": 2})
        def train(grant=None):
            print(grant.machine)
        ```
    """
    decorator: Callable[[Callable[..., Any]], Any] = task_decorator_factory(
        decorated_operator_class=_DecoratedPoolOperator,
        raftkv_pool=raftkv_pool,
        demand=demand,
        pool_options=pool_options,
        **arguments,
    )
    return decorator
