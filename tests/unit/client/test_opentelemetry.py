"""Spans of both clients, and that a program without them pays nothing."""

import asyncio
import gc
import subprocess
import sys
import threading

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import raftkv
from raftkv.client.recipes.base.runtime import ThreadRuntime
from raftkv.integrations.opentelemetry import CALLS, WAITS, RaftKVInstrumentor


@pytest.fixture
def spans():
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    RaftKVInstrumentor().instrument(tracer_provider=provider)
    yield exporter.get_finished_spans
    RaftKVInstrumentor().uninstrument()


@pytest.mark.filterwarnings("ignore:datetime.datetime.utcfromtimestamp")  # in `to_json` of the oldest SDK
async def test_a_call_has_one_span_with_its_retries(spans, fake_cluster, open_client):
    kv = open_client(fake_cluster.endpoints, timeout=3.0)
    first, second = fake_cluster.members[:2]
    await kv.put("secret", "secret")
    await kv.get_text("secret")
    await kv.put_if_absent("secret", "secret")
    await kv.txn().then(raftkv.Get("secret")).commit()
    assert [span.name for span in spans()] == ["raftkv put", "raftkv get_text", "raftkv put_if_absent", "raftkv txn"]
    fake_cluster.leader = second
    await kv.put("secret", "secret")
    (event,) = spans()[-1].events
    assert event.name == "retry"
    assert event.attributes == {"raftkv.from": first.address, "raftkv.to": second.address, "error.type": "not_leader"}
    with pytest.raises(raftkv.errors.InvalidRequest):
        await kv.delete_prefix("")
    assert not spans()[-1].status.is_ok
    assert spans()[-1].attributes == {"error.type": "invalid_request"}
    assert "secret" not in "".join(span.to_json() for span in spans())


async def test_the_retry_of_a_transaction_is_in_its_span(spans, fake_cluster, open_client):
    kv = open_client(fake_cluster.endpoints, timeout=3.0)
    await kv.put("k", "v")
    fake_cluster.leader = fake_cluster.members[1]
    await kv.txn().then(raftkv.Put("k", "w")).commit()
    assert [(span.name, len(span.events)) for span in spans()] == [("raftkv put", 0), ("raftkv txn", 1)]


async def test_the_watch_of_a_claim_has_no_spans(spans, memory_cluster):
    queue = memory_cluster.connect().queue("q")
    item = await queue.put("x")
    claim = await queue.claim(0)
    await queue.remove(item)
    before = spans()
    await asyncio.wait_for(claim.lost.wait(), 20)  # only a request of the watch can reveal the loss
    assert spans() == before


def test_a_background_thread_of_a_recipe_has_no_spans(spans, fake_cluster):
    done = threading.Event()

    async def put():
        kv.put("k", "v")
        done.set()

    with raftkv.Client(fake_cluster.endpoints) as kv:
        ThreadRuntime().spawn(put(), "background")
        assert done.wait(20)
        assert kv.get("k") == b"v"
    assert [span.name for span in spans()] == ["raftkv get"]


def functions_of_a_put(kv):
    called = []
    gc.disable()  # a collection would run the finalizers of what earlier tests have left
    sys.setprofile(lambda frame, event, _: event == "call" and called.append(frame.f_code))
    try:
        kv.put("k", "v")
    finally:
        sys.setprofile(None)
        gc.enable()
    return called


@pytest.mark.slow
def test_off_it_costs_nothing(fake_cluster):
    """The program has the same functions as before, and no import."""
    classes = [*(cls for pair in CALLS for cls in pair), *(cls for cls, _ in WAITS), raftkv.AsyncJobClaim]
    before = [dict(vars(cls)) for cls in classes]
    with raftkv.Client(fake_cluster.endpoints, timeout=60.0, attempt_timeout=20.0) as kv:
        kv.put("k", "v")
        kv.put("k", "v")
        plain = functions_of_a_put(kv)
        RaftKVInstrumentor().instrument()
        assert len(functions_of_a_put(kv)) > len(plain)
        RaftKVInstrumentor().uninstrument()
        assert functions_of_a_put(kv) == plain
    assert [dict(vars(cls)) for cls in classes] == before
    program = "import raftkv, sys; raftkv.Client('127.0.0.1:1').lock('x'); assert 'opentelemetry' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


@pytest.mark.slow
def test_without_the_package():
    program = "import sys; sys.modules['opentelemetry'] = None; import raftkv.integrations.opentelemetry"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert ran.stderr.endswith("pip install '.[opentelemetry]' in raftkv's clone\n"), ran.stderr
