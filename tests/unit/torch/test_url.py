"""The URL of a job's rendezvous: what it says, what comes from the environment, and how a wrong one is refused."""

import pytest

from raftkv.errors import ConfigError, UserEmpty
from raftkv.torch.url import explained, read_url, with_variables


def test_a_url_names_cluster_run_and_login():
    target = read_url("raftkv://ann:p%40ss@a:2379,b:2379/run-7?round=2&ttl=10&rank=1&world_size=4", {})
    assert (target.endpoints, target.run_id, target.round, target.ttl_s) == ("a:2379,b:2379", "run-7", 2, 10.0)
    assert (target.rank, target.world_size) == (1, 4)
    assert (target.client["user"], target.client["password"]) == ("ann", "p@ss")


def test_torchrun_gives_the_rest_in_the_environment():
    environment = {"TORCHELASTIC_RUN_ID": "run-8", "RAFTKV_ROUND": "3", "RANK": "0", "WORLD_SIZE": "2"}
    target = read_url("raftkv://a:2379", environment)
    assert (target.run_id, target.round, target.rank, target.world_size) == ("run-8", 3, 0, 2)


def test_the_default_id_of_torchrun_names_no_run():
    environment = {"TORCHELASTIC_RUN_ID": "none", "WORLD_SIZE": "2"}
    with pytest.raises(ConfigError, match="needs an id"):
        read_url("raftkv://a:2379", environment)
    job = {"RAFTKV_JOB_QUEUE": "speech", "RAFTKV_JOB_ID": "big", "RAFTKV_JOB_START": "17"}
    assert read_url("raftkv://a:2379", environment | job).run_id == "speech_big-17"
    assert read_url("raftkv://a:2379/none", environment).run_id == "none"
    assert len({read_url("raftkv://a:2379", environment | {"WORLD_SIZE": "1"}).run_id for _ in range(2)}) == 2


@pytest.mark.parametrize(
    ("rest", "message"),
    [
        ("", "must have the form"),
        ("/run?round=x", "must be numbers"),
        ("/run?client_timeout=0", "client_timeout must be a number of seconds, not '0'"),
        ("/run?colour=red", "unknown option colour"),
        ("/run?colour", "unknown option colour"),
        ("/run?round=-1", "round must be 0 or more"),
        ("/run?rank=", "but rank is ''"),
        *((f"/run?ttl={text}", "ttl must be a number of seconds") for text in ("30s", "", "0", "-1", "inf", "nan")),
        ("/run?ttl=5&ttl=6", "ttl is given twice, as '5' and '6'"),
        ("/run?cluster_name=", "cluster_name is empty"),
        ("/run?tls", "tls is empty"),
        ("/run?tls=maybe", "tls must be 1, true or yes"),
        ("/run?tls=0&ca_file=ca.pem", "tls=0 contradicts ca_file"),
    ],
)
def test_a_wrong_url_is_refused_without_showing_its_password(rest, message):
    with pytest.raises(ConfigError, match=message) as refused:
        read_url(f"raftkv://ann:secret@a:2379{rest}", {})
    assert "raftkv://a:2379" in str(refused.value)
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("password", ["sec/ret", "sec?ret", "sec#ret", "[secret"])
def test_a_password_that_cuts_the_url_is_not_shown(password):
    with pytest.raises(ConfigError) as refused:
        read_url(f"raftkv://ann:{password}@a:2379/run", {})
    assert "sec" not in str(refused.value)
    assert "ret" not in str(refused.value)


def test_the_round_does_not_follow_the_restart_count_which_differs_between_nodes():
    assert read_url("raftkv://a:2379/run", {"TORCHELASTIC_RESTART_COUNT": "3"}).round == 0


@pytest.mark.parametrize("query", ["tls=1", "tls=True", "tls=yes", "ca_file=ca.pem", "tls=1&ca_file=ca.pem"])
def test_tls_is_switched_on(query):
    assert read_url(f"raftkv://a:2379/run?{query}", {}).client["tls"]


@pytest.mark.parametrize("query", ["", "tls=0", "tls=False", "tls=no"])
def test_tls_is_left_off(query):
    assert not read_url(f"raftkv://a:2379/run?{query}", {}).client.get("tls")


def test_the_variables_give_what_the_url_leaves_out():
    variables = {"RAFTKV_USER": "ann", "RAFTKV_PASSWORD": "se%41cret", "RAFTKV_INSECURE_SKIP_TLS_VERIFY": "1"}

    def client(url):
        found = read_url(url, variables).client
        return found["user"], found["password"], "tls" in found

    assert client("raftkv://a:1/run") == ("ann", "se%41cret", True)
    assert client("raftkv://bob@a:1/run?tls=0") == ("bob", "se%41cret", False)
    assert client("raftkv://bob:own@a:1/run") == ("bob", "own", True)


@pytest.mark.parametrize("given", [{"user": None, "tls": None}, {"user": "bob", "password": "his", "tls": None}])
def test_arguments_win_over_variables(given):
    assert with_variables(given, {"RAFTKV_USER": "ann:hers", "RAFTKV_CACERT": "ca.pem"}) == given


def test_plain_endpoints_do_not_take_tls_from_the_variables():
    assert with_variables({}, {"RAFTKV_CACERT": "ca.pem"}, "http://127.0.0.1:1") == {}


@pytest.mark.parametrize(
    ("named", "apply"), [("", True), ("https://127.0.0.1:1,127.0.0.1:2", True), ("127.0.0.1:2", False)]
)
def test_variables_of_another_cluster_do_not_apply(named, apply):
    variables = {"RAFTKV_ENDPOINTS": named, "RAFTKV_USER": "ann:hers", "RAFTKV_CACERT": "ca.pem"}
    assert set(with_variables({}, variables, "127.0.0.1:1")) == ({"user", "password", "tls"} if apply else set())


def test_variables_that_do_not_apply_are_explained(caplog, monkeypatch):
    variables = {"RAFTKV_ENDPOINTS": "localhost:1", "RAFTKV_USER": "ann:hers", "RAFTKV_CACERT": "ca.pem"}
    with_variables({"user": None, "tls": None}, variables, "127.0.0.1:1")
    assert not caplog.text
    with_variables({}, variables, "127.0.0.1:1")
    assert "RAFTKV_USER, RAFTKV_CACERT: not used, because RAFTKV_ENDPOINTS" in caplog.text
    monkeypatch.setenv("RAFTKV_USER", "ann")
    assert "RAFTKV_ENDPOINTS" in explained(UserEmpty("no login"))


@pytest.mark.parametrize(("query", "series"), [("", "torchrun"), ("round=2", "2"), ("ttl=30", None)])
def test_which_starts_replace_each_other(query, series):
    assert read_url(f"raftkv://a:2379/run?{query}", {"RAFTKV_ROUND": "3"}).series == series
