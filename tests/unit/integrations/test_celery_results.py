"""Celery's result backend on a cluster in memory: errors, progress, leases, outages, a full store and options."""

import logging
from collections import Counter
from contextlib import contextmanager
from functools import partial
from uuid import uuid4

import pytest
from celery.app.task import Context
from celery.exceptions import SoftTimeLimitExceeded
from kombu.exceptions import OperationalError

pytest.importorskip("celery")

from celery import VERSION, Celery, group
from celery.app.trace import build_tracer
from celery.exceptions import BackendStoreError, ChordError, Reject
from celery.exceptions import TimeoutError as ResultTimeout

import raftkv
from raftkv.client.process import clock
from raftkv.common.limits import Limits
from raftkv.integrations.celery import address, channel, options, result_leases, task_retries
from raftkv.integrations.celery.pieces import TOO_LARGE
from raftkv.testing import Cluster
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import ALARM

URL = "raftkv://127.0.0.1:1"
DAY_S = 86_400


@pytest.fixture
def memory_cluster(request, monkeypatch):
    cluster = Cluster(Limits(map_bytes=2**26, **getattr(request, "param", {})), upkeep=False, paced=False)
    cluster.take_over(monkeypatch.setattr)
    monkeypatch.setattr(cluster, "pass_time", lambda: cluster.advance(0.1))
    monkeypatch.setattr(address, "_addresses", {})
    monkeypatch.setattr(result_leases, "_leases", {})
    options._warn_once.cache_clear()
    yield cluster
    cluster.close()


def new_app(url=URL, **settings):
    app = Celery("results", broker=url, backend=url, set_as_current=False)
    app.conf.update(settings)
    return app


def after(seconds, action, monkeypatch):
    """Call `action` in the first pause of a client after so many seconds."""
    due_at, sleep, pending = clock.monotonic() + seconds, clock.sleep, [action]

    def sleep_and_act(seconds):
        sleep(seconds)
        if pending and clock.monotonic() >= due_at:
            pending.pop()()

    monkeypatch.setattr(clock, "sleep", sleep_and_act)


def run_task(app, body, **request):
    """As a worker does. Returns the result."""

    @app.task(name="work", shared=False, lazy=False)
    def work():
        body()

    build_tracer("work", work, app=app)("id", (), {}, {"id": "id", "delivery_info": {}, **request})
    return app.AsyncResult("id")


def set_full(cluster, is_full=True):
    cluster.answer([ALARM, 0, 1, NOSPACE, is_full])


@contextmanager
def lasts(at_least_s, at_most_s):
    """In virtual time."""
    begun = clock.monotonic()
    yield
    assert at_least_s <= clock.monotonic() - begun <= at_most_s


@pytest.mark.parametrize("state", [None, "STARTED"])
def test_a_failed_chord_raises_the_error_of_its_part(memory_cluster, monkeypatch, state):
    app = new_app()
    result = app.AsyncResult("body", parent=app.GroupResult("group", [app.AsyncResult("part")]))
    if state:
        app.backend.store_result("body", None, state)
    wait = type(app.backend.kv)._wait_for

    def fail_and_wait(kv, *arguments, **named):
        app.backend.mark_as_failure("part", KeyError("model"))
        app.backend.mark_as_failure("body", ChordError("a part has failed"))
        return wait(kv, *arguments, **named)

    monkeypatch.setattr(type(app.backend.kv), "_wait_for", fail_and_wait)
    with pytest.raises(KeyError):
        result.get(timeout=5)


@pytest.mark.parametrize("is_group", [False, True])
def test_on_message_gets_each_state_once_and_in_order(memory_cluster, is_group):
    app, seen = new_app(), []
    task_id = uuid4() if VERSION >= (5, 7) else "id"  # Celery 5.6 accepts only text
    result = app.AsyncResult(task_id)
    for step in (0, 1):
        app.backend.store_result(task_id, step, "PROGRESS")

    def on_message(meta):
        seen.append(meta["result"])
        if meta["result"] == 1:
            for step, state in enumerate(["PROGRESS", "PROGRESS", "SUCCESS"], 2):
                app.backend.store_result(task_id, step, state)

    waited_for = app.GroupResult("group", [result]) if is_group else result
    assert waited_for.get(timeout=5, on_message=on_message) == ([4] if is_group else 4)
    assert seen == [0, 1, 2, 3, 4]


def test_a_result_has_all_fields_of_celery_although_it_is_stored_without_its_id(memory_cluster):
    backend = new_app().backend
    backend.store_result("id", 13, "SUCCESS")
    assert b"task_id" not in backend.kv.get("celery/r/celery-task-meta-id")
    for meta in (backend.get_task_meta("id", cache=False), next(backend.get_many(["id"]))[1], backend.wait_for("id")):
        assert meta.keys() == {"status", "result", "traceback", "children", "date_done", "task_id"}
        assert meta["task_id"] == "id"


def keys_by_lease(app):
    return Counter(pair.lease for pair in app.backend.kv.get_prefix("celery/r/"))


def test_short_lived_processes_share_leases_and_no_result_expires_early(memory_cluster):
    app = new_app(result_expires=1_000)
    for number in range(130):
        result_leases._leases.clear()  # as in a new process
        app.backend.store_result(f"{number}", number, "SUCCESS")
        lease_id = app.backend.kv.get_kv(f"celery/r/celery-task-meta-{number}").lease
        assert 1_000 <= app.backend.kv.lease_ttl(lease_id).remaining <= 1_051
        memory_cluster.advance(1)
    assert len(app.backend.kv.leases()) == 3
    memory_cluster.advance(1_051)
    assert not keys_by_lease(app)


@pytest.mark.parametrize(
    ("memory_cluster", "keys_max"), [({}, 21), ({"lease_keys_max": 8}, 8)], indirect=["memory_cluster"]
)
def test_a_lease_gets_no_more_keys_than_it_may(memory_cluster, monkeypatch, keys_max):
    monkeypatch.setattr(result_leases, "RESULTS_PER_LEASE", 20)
    app, processes = new_app(), [{}, {}, {}]
    for number in range(100):
        monkeypatch.setattr(result_leases, "_leases", processes[number % 3])
        app.backend.store_result(f"{number}", number, "SUCCESS")
    assert max(keys_by_lease(app).values()) <= keys_max
    assert keys_by_lease(app).total() == 101
    assert len(app.backend.kv.leases()) <= 16


def test_a_process_that_loses_the_race_for_a_new_lease_leaves_none(memory_cluster, monkeypatch):
    app, commit = new_app(), result_leases.commit

    def come_second(*arguments):
        monkeypatch.setattr(result_leases, "commit", commit)
        result_leases.SharedLease(app.backend.kv, b"celery/r/leases/86400000", DAY_S).take()
        return commit(*arguments)

    monkeypatch.setattr(result_leases, "commit", come_second)
    app.backend.store_result("id", 1, "SUCCESS")
    assert len(app.backend.kv.leases()) == 1


def test_a_signal_handler_can_store_a_state_while_a_lease_is_taken(memory_cluster, monkeypatch):
    app, commit = new_app(), result_leases.commit

    def interrupted(*arguments):
        monkeypatch.setattr(result_leases, "commit", commit)
        app.backend.store_result("inner", 2, "SUCCESS")
        return commit(*arguments)

    monkeypatch.setattr(result_leases, "commit", interrupted)
    app.backend.store_result("outer", 1, "SUCCESS")
    assert [app.AsyncResult(name).result for name in ("outer", "inner")] == [1, 2]


def test_a_revoked_lease_is_replaced(memory_cluster):
    app = new_app()
    for number in range(4):
        app.backend.store_result("id", number, "SUCCESS")
        assert app.AsyncResult("id").get(timeout=0) == number
        memory_cluster.end_lease(*app.backend.kv.leases())


@pytest.mark.parametrize("seconds", [3, 45, 140])
def test_a_task_that_succeeds_in_an_outage_is_recorded(memory_cluster, monkeypatch, seconds):
    after(seconds, memory_cluster.reconnect, monkeypatch)
    assert run_task(new_app(), memory_cluster.disconnect).state == "SUCCESS"


@pytest.mark.parametrize("has_sent_before", [False, True])
@pytest.mark.parametrize("successors", [1, 2])
@pytest.mark.parametrize("fault", ["away", "full"])
def test_a_chain_goes_on(memory_cluster, monkeypatch, fault, successors, has_sent_before):
    app = new_app()
    if has_sent_before:
        app.send_task("earlier")
    steps = [app.signature("next") for _ in range(successors)]
    after(300, memory_cluster.reconnect, monkeypatch)
    begin = memory_cluster.disconnect if fault == "away" else partial(set_full, memory_cluster)
    result = run_task(app, begin, chain=[steps[0] if successors == 1 else group(steps, app=app)])
    assert result.state == "SUCCESS"
    assert app.backend.kv.count("celery/q/") == successors + has_sent_before


@pytest.mark.parametrize(
    ("settings", "attempts", "error"),
    [
        ({"result_backend_always_retry": False}, 1, raftkv.Unreachable),
        ({"result_backend_max_retries": 2}, 3, raftkv.Unreachable),
        ({"result_backend_always_retry": True, "result_backend_max_retries": 2}, 3, BackendStoreError),
        ({"result_backend_transport_options": {"retry_policy": {"max_retries": 1}}}, 2, raftkv.Unreachable),
        ({"result_backend_transport_options": {"retry_policy": {"timeout": 100}}}, 4, raftkv.Unreachable),
    ],
)
def test_the_limits_of_the_application_hold(memory_cluster, settings, attempts, error):
    app = new_app(**settings)
    app.backend.store_result("id", None, "STARTED")
    memory_cluster.disconnect()
    with lasts(30 * attempts - 1, 32 * attempts), pytest.raises(error):
        app.backend.store_result("id", 1, "SUCCESS")


def test_a_warm_shutdown_waits_until_the_result_is_stored(memory_cluster, monkeypatch):
    app = new_app()
    monkeypatch.setattr(task_retries, "_stopping", bytearray([task_retries.WARM]))
    after(300, memory_cluster.reconnect, monkeypatch)
    assert run_task(app, memory_cluster.disconnect).state == "SUCCESS"


def test_a_worker_that_shuts_down_does_not_connect_for_ever(memory_cluster, monkeypatch):
    monkeypatch.setattr(task_retries, "_stopping", bytearray([task_retries.WARM]))
    memory_cluster.disconnect()
    with pytest.raises(OperationalError, match="shuts down"):
        new_app().connection().ensure_connection(max_retries=1, interval_start=0)


def test_events_do_not_hold_up_a_worker_in_an_outage(memory_cluster, monkeypatch):
    monkeypatch.setattr(channel, "monotonic", lambda: clock.monotonic() + 10)
    with new_app().events.default_dispatcher() as dispatcher:
        dispatcher.send("worker-heartbeat")
        memory_cluster.disconnect()
        memory_cluster.advance(2)
        with lasts(0.1, 1):
            dispatcher.send("worker-heartbeat")
        memory_cluster.reconnect()


@pytest.fixture
def soft_limit(memory_cluster, monkeypatch):
    """It is exceeded after 40 s, and the cluster is back at the same time."""

    def exceed():
        memory_cluster.reconnect()
        raise SoftTimeLimitExceeded

    after(40, exceed, monkeypatch)


@pytest.mark.parametrize("has_sent_before", [0, 1])
@pytest.mark.parametrize("successor", [None, "chain", "callbacks"])
def test_a_soft_time_limit_does_not_fail_a_task_that_has_returned(
    memory_cluster, soft_limit, successor, has_sent_before
):
    app = new_app()
    if has_sent_before:
        app.send_task("earlier")
    request = {successor: [app.signature("next")]} if successor else {}
    assert run_task(app, memory_cluster.disconnect, **request).state == "SUCCESS"
    assert app.backend.kv.count("celery/q/") == len(request) + has_sent_before


def test_a_soft_time_limit_ends_a_wait_of_the_task_itself(memory_cluster, soft_limit):
    app = new_app()

    def send_in_an_outage():
        memory_cluster.disconnect()
        app.send_task("next")

    assert isinstance(run_task(app, send_in_an_outage).result, SoftTimeLimitExceeded)


def test_a_task_does_not_begin_after_its_soft_time_limit(memory_cluster, soft_limit):
    app, begun = new_app(task_track_started=True), []
    memory_cluster.disconnect()
    with pytest.warns(RuntimeWarning, match="outside body: SoftTimeLimitExceeded"):
        run_task(app, lambda: begun.append(True))
    assert not begun


def test_large_arguments_and_errors_are_shortened_so_that_the_state_is_stored(memory_cluster):
    app, large = new_app(result_extended=True), "x" * 2_000_000
    request = Context(task="work", args=[large], kwargs={})
    app.backend.mark_as_done("done", 1, request=request)
    assert (app.AsyncResult("done").result, app.AsyncResult("done").name) == (1, "work")
    app.backend.mark_as_failure("failed", KeyError(large), traceback=large, request=request)
    with pytest.raises(KeyError, match="cut: 2000000 characters"):
        app.AsyncResult("failed").get(timeout=1)
    with pytest.raises(TOO_LARGE):
        app.backend.mark_as_done("result", large)


@pytest.mark.filterwarnings("ignore:Exception raised outside body")  # Celery 5.6 says so of Reject
def test_a_cold_shutdown_ends_the_wait_and_records_no_failure(memory_cluster, monkeypatch):
    app = new_app()
    monkeypatch.setattr(task_retries, "_stopping", bytearray(1))
    after(100, lambda: task_retries._on_shutdown("Cold"), monkeypatch)
    with lasts(100, 160), pytest.raises(Reject) as rejected:
        run_task(app, memory_cluster.disconnect)
    memory_cluster.reconnect()
    assert rejected.value.requeue
    assert app.AsyncResult("id").state == "PENDING"


WAITS = {
    "get": lambda app, timeout: [app.AsyncResult("id").get(timeout=timeout)],
    "chain": lambda app, timeout: [app.AsyncResult("id", parent=app.AsyncResult("parent")).get(timeout)],
    "join": lambda app, timeout: app.ResultSet([app.AsyncResult("id")]).join(timeout=timeout),
    "join_native": lambda app, timeout: app.ResultSet([app.AsyncResult("id")]).join_native(timeout=timeout),
    "get_many": lambda app, timeout: [meta["result"] for _, meta in app.backend.get_many(["id"], timeout=timeout)],
}


@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)
def test_a_wait_keeps_its_timeout_in_an_outage(memory_cluster, monkeypatch, wait):
    app = new_app()
    app.backend.store_result("id", 7, "SUCCESS")
    memory_cluster.disconnect()
    shortest = 0 if VERSION >= (5, 7) else 0.5  # for `join` of Celery 5.6, 0 means no limit
    for timeout in (shortest, 2, 100):
        with lasts(timeout - 1, timeout + 2), pytest.raises(ResultTimeout):
            wait(app, timeout)
    for timeout in (300, None):
        memory_cluster.disconnect()
        after(140, memory_cluster.reconnect, monkeypatch)
        assert wait(app, timeout) == [7]


def test_the_timeout_holds_while_parents_are_read(memory_cluster, monkeypatch):
    app = new_app()
    with lasts(2, 4), pytest.raises(ResultTimeout):
        app.backend.wait_for(
            "id", 2, on_interval=lambda: (memory_cluster.disconnect(), app.AsyncResult("parent").state)
        )


@pytest.mark.parametrize("state", ["STARTED", "RETRY", "FAILURE", "SUCCESS"])
def test_a_full_cluster_stores_results_from_its_reserve(memory_cluster, state):
    app = new_app()
    set_full(memory_cluster)
    with lasts(0, 0.5):
        app.backend.store_result("id", KeyError() if state in ("RETRY", "FAILURE") else 1, state)
    assert app.AsyncResult("id").state == state


def test_without_a_reserve_a_result_waits_for_space(memory_cluster, monkeypatch):
    async def refuse(kv, command, refusal):
        raise refusal

    monkeypatch.setattr(result_leases.reserve, "_from_reserve", refuse)
    after(200, lambda: set_full(memory_cluster, False), monkeypatch)
    with lasts(200, 202):
        assert run_task(new_app(result_backend_max_retries=1), lambda: set_full(memory_cluster)).state == "SUCCESS"


def test_settings_for_results_are_honoured(memory_cluster, caplog):
    transport_options = {"global_keyprefix": "shop", "result_chord_ordered": True, "retry_policy": {"timeout": 5}}
    app = new_app(
        result_backend_transport_options=transport_options, result_failure_expires=10, result_compression="zlib"
    )
    app.backend.store_result("good", "a" * 10_000, "SUCCESS")
    app.backend.mark_as_failure("bad", KeyError())
    assert all(pair.key.startswith(b"celery/r/shop_") for pair in app.backend.kv.get_prefix(""))
    if VERSION >= (5, 7):  # Celery 5.6 compresses no results
        assert len(app.backend.kv.get("celery/r/shop_celery-task-meta-good")) < 500
    assert app.AsyncResult("bad").state == "FAILURE"
    memory_cluster.advance(12)
    assert (app.AsyncResult("good").result, app.AsyncResult("bad").state) == ("a" * 10_000, "PENDING")
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_each_other_setting_of_redis_is_named_in_a_warning(memory_cluster, caplog):
    from celery.app.defaults import NAMESPACES

    names = [f"redis_{name}" for name in NAMESPACES["redis"] if name not in ("__old__", "backend_use_ssl")]
    transport_options = {"visibility_timeout": 1, "retry_policy": {"errback": print}}
    url = f"{URL}?socket_keepalive_options=1"
    assert new_app(url, **dict.fromkeys(names, "secret"), result_backend_transport_options=transport_options).backend
    for name in (*names, "visibility_timeout", "errback", "socket_keepalive_options"):
        assert name in caplog.text
    assert "secret" not in caplog.text


def test_redis_backend_use_ssl_is_not_ignored(memory_cluster):
    with pytest.raises(raftkv.ConfigError, match="ssl_ciphers"):
        assert new_app(redis_backend_use_ssl={"ssl_ciphers": "x"}).backend


@pytest.mark.parametrize("password", ["sesame", "sesame#sesame", "sesame?sesame", "sesame,a:sesame", "sesame@sesame"])
def test_a_report_shows_no_password(memory_cluster, password):
    app = new_app(f"raftkv://root:{password}@127.0.0.1:1,127.0.0.1:2/shop")
    assert "sesame" not in app.bugreport() + app.backend.as_uri()
