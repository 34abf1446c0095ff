"""The command line, the console and the metrics show what the real transport has written."""

import json
import os
import socket
import time
from urllib.request import urlopen

import pytest
from celery import Celery

import raftkv
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from tests.support.in_process import raftkv_, run_in_process
from tests.support.processes.console import Browser, knows_times, to_id
from tests.support.processes.users import ANN, ENVIRONMENT, ROOT, found
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

TASK = "<b>add\x1b[2J"


@pytest.fixture(scope="module")
def used():
    """Two prefixes with a queue `mail`. In a/shop, two messages wait and one is held, and `idle` is empty."""
    with Cluster(ClusterOptions(environment=ENVIRONMENT, size=1)) as cluster, raftkv.Client(cluster.endpoints) as kv:
        cluster.start()
        wait_until(lambda: knows_times(kv, cluster["n1"]), "the member to know times")
        shop, other = (
            Celery(broker=f"raftkv://{cluster.endpoints}{path}", set_as_current=False) for path in ("/a/shop", "")
        )
        other.send_task("other", queue="mail")
        for number in range(3):
            shop.send_task(TASK, queue="mail", task_id=f"t{number}", serializer="pickle")
        shop.send_task(TASK, queue="idle")
        with shop, other, shop.connection_for_read() as connection:
            connection.default_channel.queue_purge("idle")
            connection.default_channel.basic_get("mail")
            yield cluster


def test_the_command_line(used):
    with raftkv.Client(used.endpoints) as kv:
        revision = kv.range("x").revision
        rows = json.loads(raftkv_(used, "celery", "queues", "-o", "json")[1])
        assert [(row["prefix"], row["queue"], row["waiting"], row["held"]) for row in rows] == [
            ("a/shop", "idle", 0, 0),
            ("a/shop", "mail", 2, 1),
            ("celery", "mail", 1, 0),
        ]
        assert rows[0]["oldest_seconds"] == 0 < rows[1]["oldest_seconds"]
        (held,) = json.loads(raftkv_(used, "celery", "show", "mail", "--prefix", "a/shop/", "-o", "json")[1])[
            "messages"
        ]
        assert (held["holder"], held["task"], held["task_id"]) == (f"{socket.gethostname()}:{os.getpid()}", TASK, "t0")
        assert held["sent"] <= held["since"] <= time.time()
        table = raftkv_(used, "celery", "show", "mail", "--prefix", "a/shop")[1]
        assert "<b>add\\x1b[2J  t0" in table
        assert "--prefix" in raftkv_(used, "celery", "show", "mail")[2]
        assert raftkv_(used, "celery", "show", "none")[0] == 3
        assert kv.range("x").revision == revision


def test_the_metrics(used):
    def lines():
        with urlopen(f"http://{used['n1'].client_endpoint}/metrics") as answer:
            return [line for line in answer.read().decode().splitlines() if line.startswith("raftkv_celery_")]

    values = {name: float(value) for name, value in map(str.split, wait_until(lines, "the gauges"))}
    assert values['raftkv_celery_messages{prefix="a/shop",queue="mail",state="waiting"}'] == 2
    assert values['raftkv_celery_messages{prefix="a/shop",queue="mail",state="held"}'] == 1
    assert values['raftkv_celery_messages{prefix="a/shop",queue="idle",state="waiting"}'] == 0
    assert values['raftkv_celery_oldest_waiting_seconds{prefix="a/shop",queue="idle"}'] == 0
    assert values['raftkv_celery_oldest_waiting_seconds{prefix="celery",queue="mail"}'] > 0


def test_the_console_and_what_a_user_of_one_prefix_sees(used):
    browser = Browser(used["n1"])
    wait_until(lambda: browser.get("celery")["total"] == 3, "the prefixes to be found")
    *mine, other = [(row["prefix"], row["name"], row["id"]) for row in browser.items("celery?limit=1")]
    assert browser.get(f"celery/{mine[1][2]}")["messages"][0]["task"] == "<b>add\\x1b[2J"
    assert browser.ask(f"/api/v1/celery/{to_id('x')}")[0] == 404
    found(used)
    try:
        browser.get("session")
        browser.ask("/api/v1/login", {"user": ANN[0], "password": ANN[1]})
        assert [(row["prefix"], row["name"], row["id"]) for row in browser.items("celery")] == mine
        assert browser.ask(f"/api/v1/celery/{other[2]}")[0] == 403
        environment = {"RAFTKV_ENDPOINTS": used.endpoints, "RAFTKV_USER": ":".join(ANN)}
        rows = json.loads(run_in_process("celery", "queues", "-o", "json", environment=environment).stdout)
        assert [(row["prefix"], row["queue"]) for row in rows] == [row[:2] for row in mine]
        with urlopen(f"http://{used['n1'].client_endpoint}/metrics") as answer:
            assert not {b'"a/shop"', b'"mail"'} & {*answer.read().replace(b"=", b",").split(b",")}
    finally:
        with raftkv.Client(used.endpoints, user=ROOT[0], password=ROOT[1]) as root:
            root.auth_disable()
