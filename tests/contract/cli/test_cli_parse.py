"""Options, arguments and endpoints: every accepted spelling, and errors that name the wrong word."""

import pytest

from tests.contract.messages import mentions


@pytest.mark.parametrize(
    ("line", "count"),
    [
        ("get --prefix a -o json", 4),
        ("-o json get --prefix a", 4),
        ("get a --prefix --limit 3 -ojson", 3),
        ("get a --prefix --limit=3 -o=json", 3),
        ("get --limit=2 --limit=3 --output=json --prefix a", 3),
    ],
)
def test_spellings_of_options(cli, recording_cluster, line, count):
    for key in ("a1", "a2", "a3", "a4", "b"):
        recording_cluster.kv.put(key, "v")
    assert len(cli(*line.split()).document) == count


@pytest.mark.parametrize(
    ("words", "key", "value"),
    [
        (["a", "b"], "a", b"b"),
        (["a", "--output=table", "b"], "a", b"b"),
        (["--", "--prefix", "-o"], "--prefix", b"-o"),
        (["k", "-"], "k", b"input"),
        (["k", "-5"], "k", b"-5"),
        (["k", ""], "k", b""),
    ],
)
def test_spellings_of_arguments(cli, recording_cluster, words, key, value):
    assert cli("put", *words, stdin=b"input").code == 0
    assert recording_cluster.kv.get(key) == value


def test_the_value_of_an_option_can_look_like_an_option(cli, recording_cluster):
    cli("get", "k", "--cluster-name", "--prefix")
    assert recording_cluster.options("cluster_name") == [("--prefix",)]


@pytest.mark.parametrize(
    ("words", "facts"),
    [
        ("--prefx", ["--prefx", "--prefix"]),
        ("-x", ["unknown", "-x"]),
        ("-prefx", ["-prefx", "--prefix"]),
        ("-xSECRET", ["unknown", "-x"]),
        ("--limit", ["--limit", "N"]),
        ("--limit many", ["--limit", "'many'", "number"]),
        ("--limit -1", ["--limit", "'-1'", "1"]),
        ("--prefix=yes", ["--prefix", "'yes'"]),
        ("-o xml", ["--output", "'xml'", "value", "table", "json"]),
        ("--cluster-name=", ["--cluster-name", "empty"]),
        ("--timeout soon", ["--timeout", "'soon'", "seconds"]),
        *((f"--timeout {text}", ["--timeout", repr(text), "86400"]) for text in ("0", "nan", "inf")),
    ],
)
def test_mistakes_name_the_word(bad_usage, words, facts):
    assert mentions(bad_usage("get", "k", *words.split()), *facts)


@pytest.mark.parametrize(
    ("text", "endpoints"),
    [
        ("a:1", ("a:1",)),
        ("a:1,b:2", ("a:1", "b:2")),
        (" a:1 , b:2 ", ("a:1", "b:2")),
        ("[::1]:2379", ("[::1]:2379",)),
        ("localhost,b:1,[::1]", ("localhost:2379", "b:1", "[::1]:2379")),
        ("etcds://a:1,b", ("etcds://a:1", "etcds://b:2379")),
    ],
)
def test_endpoints(cli, recording_cluster, monkeypatch, text, endpoints):
    monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")  # Otherwise the verb sets it for all later tests.
    cli("get", "k", "--endpoints", text)
    assert recording_cluster.options("endpoints") == [(",".join(endpoints),)]


@pytest.mark.parametrize(
    "text",
    [
        "",
        ",",
        "a:1,",
        "a:",
        ":1",
        "a:x",
        "a:0",
        "a:65536",
        "::1:2379",
        "ftp://a:1",
        "a b:1",
        "u@a:1",
        "a:-1",
        "a:²",
        *("etcd://", "etcd://a:x", "etcd://a/b"),
        *("etcd://a:1,etcds://b:1", "etcd://a:1,https://b:1", "etcd://a:1,b:0"),
        ",".join(f"a:{n}" for n in range(1, 70)),
    ],
)
def test_bad_endpoints_are_named(bad_usage, monkeypatch, text):
    assert mentions(bad_usage("get", "k", "--endpoints", text), "--endpoints")
    if text:  # An empty variable is unset.
        monkeypatch.setenv("RAFTKV_ENDPOINTS", text)
        assert mentions(bad_usage("get", "k"), "RAFTKV_ENDPOINTS")


def test_options_win_over_the_environment_and_empty_variables_are_unset(cli, recording_cluster, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", "e:1")
    monkeypatch.setenv("RAFTKV_CLUSTER_NAME", "prod")
    cli("get", "k")
    cli("get", "k", "--endpoints", "o:1", "--cluster-name", "x", "--timeout", "1.5")
    monkeypatch.setenv("RAFTKV_ENDPOINTS", "")
    monkeypatch.setenv("RAFTKV_CLUSTER_NAME", "")
    cli("get", "k")
    expected = [("e:1", "prod", 5), ("o:1", "x", 1.5), ("127.0.0.1:2379", None, 5)]
    assert recording_cluster.options("endpoints", "cluster_name", "timeout") == expected


def test_the_option_of_flock_for_waiting_gets_advice(bad_usage):
    assert mentions(bad_usage("lock", "x", "-w", "5", "--", "true"), "--wait 5")
