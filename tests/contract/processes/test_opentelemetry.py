"""Traces over processes: a job continues that of its submitter, and waiting shows what it waits for."""

import os
import re
import subprocess
import sys
from importlib.metadata import entry_points
from pathlib import Path

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import raftkv
from tests.contract.support import in_child

pytestmark = pytest.mark.integration

PAGE = Path(__file__).resolve().parents[3] / "docs" / "integrations.md"


@pytest.fixture
def tracing():
    """Returns a function that yields the finished spans, and a tracer."""
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    (entry,) = entry_points(group="opentelemetry_instrumentor", name="raftkv")
    instrumentor = entry.load()()
    instrumentor.instrument(tracer_provider=provider)
    yield exporter.get_finished_spans, provider.get_tracer("test")
    instrumentor.uninstrument()


def test_a_job_continues_the_trace_of_its_submitter(healthy, tracing):
    finished, tracer = tracing
    with raftkv.Client(healthy.endpoints) as kv:
        jobs = kv.jobs("traced")
        with tracer.start_as_current_span("request") as request:
            jobs.submit("merge", job_id="a")
        with tracer.start_as_current_span("repeated request"):
            jobs.submit("merge", job_id="a")
        submit = next(span for span in finished() if span.name == "raftkv jobs.submit_all")
        assert submit.parent.span_id == request.get_span_context().span_id

        def work():
            with jobs.claim(timeout=10):
                kv.put("result", "7")
            put, job = ([span for span in finished() if span.name == f"raftkv {name}"][-1] for name in ("put", "job"))
            assert put.parent.span_id == job.context.span_id
            return job.context.trace_id, job.parent.span_id

        assert in_child(work) == (request.get_span_context().trace_id, submit.context.span_id)


async def test_waiting_has_a_span(healthy, tracing):
    finished, tracer = tracing
    async with raftkv.connect(healthy.endpoints) as kv:
        await kv.queue("traced").put("x")
        await kv.jobs("traced-async").submit("x")
        with tracer.start_as_current_span("request"):
            async with kv.lock("traced"), kv.queue("traced").claim(), kv.jobs("traced-async").claim() as claim:
                assert claim.job.payload == "x"
            with pytest.raises(raftkv.NotAcquired):
                await kv.queue("traced").claim(timeout=0)
    with raftkv.Client(healthy.endpoints) as blocking, blocking.lock("traced"):
        pass
    spans = {span.name: span for span in finished()}
    waits = {name: spans[f"raftkv {name}"] for name in ("lock.acquire", "queue.claim", "jobs.claim")}
    assert [span.attributes["raftkv.name"] for span in waits.values()] == ["traced", "traced", "traced-async"]
    assert waits["queue.claim"].attributes["error.type"] == "not_acquired"
    assert all(span.status.is_ok for span in spans.values())
    within = {span.parent and span.parent.span_id for span in finished() if span.name == "raftkv lease_grant"}
    assert waits["lock.acquire"].context.span_id in within


def test_the_documented_example(healthy):
    (example,) = re.findall(r"```python\n(# pip install '\.\[opentelemetry\]'.*?)```", PAGE.read_text(), re.DOTALL)
    assert example.count("\n") <= 20
    environment = {**os.environ, "RAFTKV_ENDPOINTS": healthy.endpoints}
    ran = subprocess.run(
        [sys.executable, "-c", example], env=environment, capture_output=True, text=True, timeout=60, check=True
    )
    assert {"request", "raftkv job", "raftkv put"} <= {*re.findall('"name": "(.*?)"', ran.stdout)}
