"""Spans of OpenTelemetry for calls, retries and waiting, and for jobs, which continue the trace of their submitter.

`instrument` replaces methods of the clients and recipes, so a program without it pays nothing. The blocking recipes run
the asyncio ones, so those are enough. Spans have no keys, values or messages: these may be confidential.
"""

from asyncio import Future
from contextlib import contextmanager
from contextvars import ContextVar, Token
from dataclasses import replace
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, Callable, ClassVar, Final, Iterator
from weakref import WeakKeyDictionary

import raftkv
from raftkv.client import client, client_blocking, verbs, verbs_blocking
from raftkv.client.retry import Retry
from raftkv.errors import MissingExtra, NotAcquired, RaftKVError
from raftkv.recipes.block import Block
from raftkv.recipes.claim_watch import ClaimWatch
from raftkv.recipes.queue_entry import printable

try:
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    raise MissingExtra("traces need opentelemetry-api: pip install 'raftkv[opentelemetry]'") from None

CALLS: Final = ((verbs.AsyncVerbs, verbs_blocking.Verbs), (verbs.AsyncWrites, verbs_blocking.Writes))
WAITS: Final = (
    (raftkv.AsyncLock, "acquire"),
    (raftkv.AsyncSemaphore, "acquire"),
    (raftkv.AsyncElection, "campaign"),
    (raftkv.AsyncBarrier, "wait"),
    (raftkv.AsyncDoubleBarrier, "enter"),
    (raftkv.AsyncDoubleBarrier, "leave"),
    (raftkv.AsyncQueue, "claim"),
    (raftkv.AsyncPool, "acquire"),
    (raftkv.AsyncJobs, "claim"),
    (raftkv.AsyncJobs, "submit_all"),
)

_headers: Final = TraceContextTextMapPropagator()
_tracer: trace.Tracer = trace.NoOpTracer()
_is_quiet: ContextVar[bool] = ContextVar("raftkv_is_quiet", default=False)
"""Set within a call, which may consist of others, and in what watches a claim in the background."""
_futures: WeakKeyDictionary[Future[Any], trace.Span] = WeakKeyDictionary()
"""The spans of calls on the asyncio client. Their retries run in callbacks, which do not know them."""
_jobs: dict[tuple[str, int], tuple[trace.Span, Token[context.Context]]] = {}
"""The spans of claimed jobs whose `with` block runs."""


class RaftKVInstrumentor:
    """`RaftKVInstrumentor().instrument()` switches the spans on, and so does the command `opentelemetry-instrument`."""

    _replaced: ClassVar[list[tuple[Any, str, Any]]] = []

    @property
    def is_instrumented_by_opentelemetry(self) -> bool:
        """Whether the spans are switched on."""
        return bool(self._replaced)

    def instrument(self, *, tracer_provider: trace.TracerProvider | None = None, **_: object) -> None:
        """Make spans from now on, with `tracer_provider` or the global one. Call it before making clients."""
        global _tracer
        if self._replaced:
            return
        _tracer = trace.get_tracer("raftkv", raftkv.__version__, tracer_provider)
        for asynchronous, blocking in CALLS:
            for name, method in list(vars(asynchronous).items()):
                if iscoroutinefunction(method) and (name == "_commit" or not name.startswith("_")):
                    self._replace(asynchronous, name, _async_call)
                    self._replace(blocking, name, _blocking_call)
        for recipe, name in WAITS:
            self._replace(recipe, name, _wait)
        self._replace(ClaimWatch, "_watch", _without_spans)
        self._replace(raftkv.NewJob, "made", _made)
        self._replace(raftkv.JobClaim, "__enter__", _enter)
        self._replace(raftkv.AsyncJobClaim, "__aenter__", _async_enter)
        self._replace(raftkv.AsyncJobClaim, "__aexit__", _async_exit)
        self._replace(client.Dispatcher, "submit", _submit)
        self._replace(client.Dispatcher, "_new_retry", _new_retry)
        self._replace(client, "Retry", lambda _: _TracedRetry)
        self._replace(client_blocking, "Retry", lambda _: _TracedRetry)

    def uninstrument(self, **_: object) -> None:
        """Make no more spans."""
        while self._replaced:
            owner, name, former = self._replaced.pop()
            setattr(owner, name, former)

    def _replace(self, owner: Any, name: str, new: Callable[[Any], Any]) -> None:
        former = getattr(owner, name)
        self._replaced.append((owner, name, former))
        setattr(owner, name, new(former))


def _end(span: trace.Span, error: BaseException | None) -> None:
    if error is not None:
        span.set_attribute("error.type", error.code if isinstance(error, RaftKVError) else type(error).__name__)
        if not isinstance(error, NotAcquired):  # the end of a wait is no fault
            span.set_status(trace.StatusCode.ERROR)
    span.end()


@contextmanager
def _spanned(name: str, kind: trace.SpanKind, attributes: dict[str, str] | None = None) -> Iterator[None]:
    span = _tracer.start_span(f"raftkv {name}", kind=kind, attributes=attributes)
    token = context.attach(trace.set_span_in_context(span))
    try:
        yield
    except BaseException as error:
        _end(span, error)
        raise
    else:
        _end(span, None)
    finally:
        context.detach(token)


@contextmanager
def _call(method: Callable[..., Any]) -> Iterator[None]:
    if _is_quiet.get():
        yield
        return
    token = _is_quiet.set(True)
    try:
        with _spanned("txn" if method.__name__ == "_commit" else method.__name__, trace.SpanKind.CLIENT):
            yield
    finally:
        _is_quiet.reset(token)


def _async_call(method: Any) -> Any:
    @wraps(method)
    async def traced(*args: Any, **options: Any) -> Any:
        with _call(method):
            return await method(*args, **options)

    return traced


def _blocking_call(method: Any) -> Any:
    @wraps(method)
    def traced(*args: Any, **options: Any) -> Any:
        with _call(method):
            return method(*args, **options)

    return traced


def _wait(method: Any) -> Any:
    @wraps(method)
    def traced(recipe: Any, *args: Any, **options: Any) -> Any:
        waiting = method(recipe, *args, **options)  # at once, as the caller becomes the owner

        async def wait() -> Any:
            kind = type(recipe).__name__.removeprefix("Async").lower()
            attributes = {"raftkv.name": printable(recipe._made_with[0][1])}
            with _spanned(f"{kind}.{method.__name__}", trace.SpanKind.INTERNAL, attributes):
                return await waiting

        return Block(wait()) if isinstance(waiting, Block) else wait()

    return traced


def _without_spans(method: Any) -> Any:
    @wraps(method)
    async def quiet(*args: Any) -> Any:
        _is_quiet.set(True)  # in a thread or task of its own
        return await method(*args)

    return quiet


class _TracedRetry(Retry):
    __slots__ = ("span",)

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.span = trace.get_current_span()

    def _log_retry(self, now: float, address: str) -> None:
        super()._log_retry(now, address)
        last = self._current_attempt().address
        error = self._errors.get(last)
        reason = "not_leader" if error is None else error.code
        self.span.add_event("retry", {"raftkv.from": last, "raftkv.to": address, "error.type": reason})


def _submit(method: Any) -> Any:
    def submit(*args: Any) -> Any:
        future = method(*args)
        _futures[future] = trace.get_current_span()
        return future

    return submit


def _new_retry(method: Any) -> Any:
    def new_retry(dispatcher: Any, call: Any) -> Any:
        retry = method(dispatcher, call)
        retry.span = _futures.get(call.future, retry.span)
        return retry

    return new_retry


def _made(method: Any) -> Any:
    def made(new: raftkv.NewJob, job_id: str) -> raftkv.Job:
        job: raftkv.Job = method(new, job_id)
        headers: dict[str, str] = {}
        _headers.inject(headers)
        return job if job.every else replace(job, labels={**headers, **job.labels})

    return made


def _begin_job(claim: Any) -> None:
    if (claim.id, claim.token) not in _jobs:
        parent = _headers.extract(claim.job.labels, context.get_current())
        attributes = {"raftkv.job.id": claim.id, "raftkv.job.attempt": claim.job.attempt}
        span = _tracer.start_span("raftkv job", parent, trace.SpanKind.CONSUMER, attributes)
        _jobs[claim.id, claim.token] = span, context.attach(trace.set_span_in_context(span))


def _enter(method: Any) -> Any:
    def enter(claim: Any) -> Any:
        _begin_job(claim)
        return method(claim)

    return enter


def _async_enter(method: Any) -> Any:
    async def enter(claim: Any) -> Any:
        _begin_job(claim)
        return await method(claim)

    return enter


def _async_exit(method: Any) -> Any:
    async def leave(claim: Any, kind: Any, error: BaseException | None, trace_back: Any) -> None:
        try:
            await method(claim, kind, error, trace_back)
        finally:
            if (begun := _jobs.pop((claim.id, claim.token), None)) is not None:
                _end(begun[0], error)
                context.detach(begun[1])

    return leave
