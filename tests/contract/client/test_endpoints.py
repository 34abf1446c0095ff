"""Endpoints and options of a client, as users write them. No client here sends a request."""

import pytest

import raftkv
from raftkv.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "addresses"),
    [
        ("a:1", ("a:1",)),
        ("a:1,b:2", ("a:1", "b:2")),
        (" a:1 , b:2, ", ("a:1", "b:2")),
        ("a", ("a:2379",)),
        ("[::1]", ("[::1]:2379",)),
        ("[::1]:5", ("[::1]:5",)),
        ("a:1,a:1", ("a:1",)),
        (["a:1", "b:2,c:3"], ("a:1", "b:2", "c:3")),
        ("https://a:1,https://b", ("a:1", "b:2379")),
        ("http://a:1", ("a:1",)),
        ("etcd://a,etcd://[::1]:5/", ("a:2379", "[::1]:5")),
        (["ETCDS://a:1", "b"], ("a:1", "b:2379")),
    ],
)
def test_endpoints_as_written(text, addresses):
    with raftkv.Client(text) as kv:
        assert kv.endpoints == addresses


@pytest.mark.parametrize("text", ["", " , ", "a:", ":1", "a:x", "a:0", "a:70000", "ftp://a:1", "::1", "a b:1"])
def test_invalid_endpoints_are_named(text):
    with pytest.raises(ConfigError) as raised:
        raftkv.Client(text)
    assert repr(text.strip()) in raised.value.message or "no endpoint" in raised.value.message


@pytest.mark.parametrize("wrong", [None, 2379, [2379], b"a:1", "a:1;b:1", "a:1 b:1"])
@pytest.mark.parametrize("make", [raftkv.Client, raftkv.connect])
def test_malformed_endpoint_lists_raise_a_config_error(make, wrong):
    with pytest.raises(ConfigError, match=r"endpoints.*text|commas"):
        make(wrong)


@pytest.mark.parametrize("before", ["", "https://", "raftkv://"])
def test_a_login_in_an_endpoint_is_refused_without_showing_it(before):
    with pytest.raises(ConfigError, match="h:1") as raised:
        raftkv.Client(f"{before}ann:secret@h:1")
    assert "secret" not in raised.value.message


@pytest.mark.parametrize("name", ["timeout", "attempt_timeout", "connection_lifetime", "idle_check_after"])
@pytest.mark.parametrize("value", [0, -1.0, float("nan")])
def test_invalid_options_are_named(name, value):
    with pytest.raises(ConfigError, match=name):
        raftkv.Client("a:1", **{name: value})


@pytest.mark.parametrize("name", ["timeout", "connection_lifetime", "idle_check_after"])
def test_none_is_no_number_of_seconds(name):
    with pytest.raises(ConfigError, match=name):
        raftkv.Client("a:1", **{name: None})


@pytest.mark.parametrize(
    "endpoints",
    ["etcd://", "etcd://a:x", "etcd://a:1,etcds://b:1", "etcd://a:1,https://b:1", "etcd://a:1,b:0", "etcd://a/b"],
)
def test_invalid_endpoints_of_etcd_are_refused(endpoints):
    with pytest.raises(ConfigError):
        raftkv.Client(endpoints)
    with pytest.raises(ConfigError):
        raftkv.connect(endpoints)
