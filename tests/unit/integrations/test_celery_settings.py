"""Celery's settings for a broker: failover, TLS, the options of Redis, and what is shown of a password."""

import json
import pickle
import re
import ssl
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from kombu import Connection, transport
from kombu.utils.url import maybe_sanitize_url

from raftkv import Tls
from raftkv.errors import ConfigError
from raftkv.integrations.celery import options, starts
from raftkv.integrations.celery.address import find


def target(connection: Any) -> tuple[Any, ...]:
    kv = connection.transport.kv
    return kv.endpoints, kv._options.login, connection.transport.prefix, kv._options.tls is not None


@pytest.mark.parametrize("form", [";".join, list])
@pytest.mark.parametrize("scheme", ["raftkv", "raftkv+https"])
def test_a_failover_keeps_all_parts_of_its_url(form: Any, scheme: str) -> None:
    made = Connection(form([f"{scheme}://me:a#1@n1:1/shop", f"{scheme}://you:b%2F@n2:2,n3:3/other"]))
    is_secure = scheme != "raftkv"
    first = ("n1:1",), ("me", "a#1"), b"shop/", is_secure
    second = ("n2:2", "n3:3"), ("you", "b/"), b"other/", is_secure
    for connection in (made.clone(), pickle.loads(pickle.dumps(made)), made):
        for expected in (first, second, first):
            assert target(connection) == target(connection.clone()) == expected
            connection.maybe_switch_next()


@pytest.mark.parametrize("second", ["n2:2", "raftkv://me:pw@n2:2/shop"])
def test_urls_that_differ_only_in_their_hosts_have_one_client(second: str) -> None:
    connection = Connection(f"raftkv://me:pw@n1:1/shop;{second}")
    for _ in range(3):
        assert target(connection) == target(connection.clone()) == (("n1:1", "n2:2"), ("me", "pw"), b"shop/", False)
        connection.maybe_switch_next()


def test_a_task_is_acknowledged_where_the_worker_has_failed_over_to() -> None:
    app = Celery(broker="raftkv://me:a@n1:1/shop;raftkv://you:b@n2:2/other", set_as_current=False)
    connection = app.connection_for_read()
    for _ in range(3):
        assert starts._client_of(app, connection.hostname) is connection.transport.kv
        connection.maybe_switch_next()
    assert starts._client_of(app, "raftkv://n2:2/other").endpoints == ("n2:2",)


def test_other_brokers_fail_over_as_before() -> None:
    connection = Connection("raftkv://n1:1;amqp://me:pw@n2:2/x")
    assert target(connection)[0] == ("n1:1",)
    connection.maybe_switch_next()
    assert (connection.hostname, connection.port, connection.password, connection.virtual_host) == ("n2", 2, "pw", "x")


def test_beat_and_guard_use_all_urls() -> None:
    for urls in ("raftkv://n1:1/x;raftkv://n2:2/x", ["raftkv://n1:1/x", "raftkv://n2:2/x"]):
        assert find(urls).kv.endpoints == ("n1:1", "n2:2")
    with pytest.raises(ConfigError, match="may differ only"):
        find("raftkv://n1:1/x;raftkv://n2:2/y")


@pytest.mark.parametrize("password", ["hunter2", "hunter#hunter", "hunter?hunter", "hunter@hunter", "hunter%2Fhunter"])
@pytest.mark.parametrize("scheme", ["raftkv", "raftkv+https"])
def test_celery_does_not_show_the_password(password: str, scheme: str) -> None:
    url = f"{scheme}://me:{password}@n1:1,n2:2/shop"
    app = Celery(broker=f"{url};{url}", backend=url, set_as_current=False)
    connection = app.connection()
    for _ in range(2):
        stats = {name: value for name, value in connection.info().items() if name != "password"}  # as Celery does
        shown = [json.dumps(stats), repr(connection), connection.as_uri(), app.bugreport(), maybe_sanitize_url(url)]
        assert [text for text in shown if "hunter" in text or "n1:1,n2:2" not in text] == []
        assert target(Connection(connection.as_uri(include_password=True))) == target(connection)
        connection.maybe_switch_next()


@pytest.mark.parametrize("password", ["hunter/hunter", "hunter;hunter", "4711/hunter", "hunter@hunter/hunter"])
def test_a_password_that_is_not_encoded_is_refused_without_showing_it(password: str) -> None:
    url = f"raftkv://me:{password}@n1:1/shop"
    for urls in (url, f"raftkv://n2:2;{url}"):
        with pytest.raises(ConfigError, match="%2F for /") as raised:
            Connection(urls).as_uri()
        assert "hunter" not in str(raised.value) and "4711" not in str(raised.value)
    assert maybe_sanitize_url(url) == "raftkv://me:**@n1:1/shop"


@pytest.mark.parametrize("front", ["", "ssl_"])
def test_the_tls_settings_of_amqp_and_redis(front: str, tmp_path: Path) -> None:
    (file := tmp_path / "pem").touch()
    given = {"ca_certs": file, "certfile": file, "keyfile": file, "cert_reqs": ssl.CERT_REQUIRED}
    for use_ssl, expected in (
        (True, Tls()),
        ({front + name: value for name, value in given.items()}, Tls(str(file), str(file), str(file))),
        ({front + "cert_reqs": "CERT_NONE", "server_hostname": "n"}, Tls(server_name="n", verify=False)),
    ):
        assert Connection("raftkv://n1:1", ssl=use_ssl).transport.kv._options.tls._tls == expected
    assert target(Connection("raftkv://n1:1/?ssl_cert_reqs=required"))[3]
    for refused in ({"ssl": {front + "ciphers": "x"}}, {"transport_options": {"ssl": True}}):
        with pytest.raises(ConfigError):
            Connection("raftkv://n1:1", **refused).as_uri()


def test_each_option_of_redis_is_honoured_or_gets_one_advice(caplog: pytest.LogCaptureFixture) -> None:
    options._warn_once.cache_clear()
    source = Path(transport.__file__).with_name("redis.py").read_text()  # its import needs the package redis
    tables = "".join(re.findall(r"(?s)from_transport_options = .*?\)", source))
    names = {*re.findall(r"'(\w+)'", tables), "misspelt"}
    assert {"visibility_timeout", "master_name"} < names
    for _ in range(2):
        Connection("raftkv://n1:1", transport_options=dict.fromkeys(names, "x")).as_uri()
    assert sorted(text.split("'")[1] for text in caplog.messages) == sorted(names - set(options.BROKER_OPTIONS))
    assert [text.split("'")[1] for text in caplog.messages if "unknown" in text] == ["misspelt"]


def test_workers_mingle_and_gossip() -> None:
    from celery.worker.consumer import Gossip, Mingle

    app = Celery(broker="raftkv://n1:1", set_as_current=False)
    assert Mingle.compatible_transport(Mingle, app) and Gossip.compatible_transport(Gossip, app)
