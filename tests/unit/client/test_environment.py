"""A client that is opened without endpoints reads the variables of the command line."""

import os

import pytest

import raftkv
from raftkv.client.options import DEFAULT_ENDPOINTS, find_target
from raftkv.errors import ClusterMismatch, ConfigError
from raftkv_cli.connection.connect import login
from raftkv_cli.connection.settings import resolve_settings

CA_FILE = __file__  # any file that can be read


@pytest.fixture
def environment(monkeypatch):
    def set_all(**variables):
        for name in [name for name in os.environ if name.startswith("RAFTKV_")]:
            monkeypatch.delenv(name)
        for name, value in variables.items():
            monkeypatch.setenv(f"RAFTKV_{name}", value)
        return {f"RAFTKV_{name}": value for name, value in variables.items()}

    return set_all


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"ENDPOINTS": "a:1,b:2"},
        {"ENDPOINTS": "", "CLUSTER_NAME": "", "USER": "", "CACERT": ""},
        {"CLUSTER_NAME": "prod", "USER": "ann:a:b"},
        {"USER": "ann", "PASSWORD": "secret"},
        {"ENDPOINTS": "a:1", "CACERT": CA_FILE, "CERT": CA_FILE, "KEY": CA_FILE},
        {"ENDPOINTS": "a:1", "INSECURE_SKIP_TLS_VERIFY": "true"},
        {"ENDPOINTS": "a:1", "INSECURE_SKIP_TLS_VERIFY": "1"},
        {"ENDPOINTS": "a:1", "INSECURE_SKIP_TLS_VERIFY": "off"},
        {"ENDPOINTS": " a:1\n", "USER": "ann\r\n", "PASSWORD": "secret\n"},
    ],
)
def test_the_variables_mean_what_they_mean_for_the_command_line(environment, variables):
    settings = resolve_settings({}, environment(**variables))
    user, password = login(settings)
    found = find_target(DEFAULT_ENDPOINTS, None, None, "", None)
    assert (tuple(found.endpoints.split(",")), found.cluster_name) == (settings.endpoints, settings.cluster_name)
    assert (found.user, found.password, found.tls) == (user, password, settings.tls)


async def test_both_clients_connect_without_arguments(fake_cluster, environment, open_client):
    environment(ENDPOINTS=fake_cluster.endpoints)
    await open_client(DEFAULT_ENDPOINTS).put("k", "v")
    environment(ENDPOINTS=fake_cluster.endpoints, CLUSTER_NAME="another")
    with pytest.raises(ClusterMismatch):
        await open_client(DEFAULT_ENDPOINTS).get("k")
    assert await open_client(fake_cluster.endpoints).get("k") == b"v", "with endpoints, only arguments count"


def test_arguments_count_before_variables(environment):
    environment(CLUSTER_NAME="prod", USER="ann:secret", CACERT=CA_FILE)
    tls = raftkv.Tls(verify=False)
    found = find_target(DEFAULT_ENDPOINTS, "test", "bob", "other", tls)
    assert found == ("127.0.0.1:2379", "test", "bob", "other", tls)
    assert find_target("a:1", None, None, "", None) == ("a:1", None, None, "", None)


def test_the_password_of_a_given_user_is_read(environment):
    """As for `raftkv --user`."""
    variables = environment(PASSWORD="secret", USER="ann:other")
    settings = resolve_settings({"--user": "root"}, variables)
    found = find_target(DEFAULT_ENDPOINTS, None, "root", "", None)
    assert (found.user, found.password) == login(settings) == ("root", "secret")
    assert find_target(DEFAULT_ENDPOINTS, None, "root", "mine", None).password == "mine"


def test_the_endpoints_of_the_environment_can_be_those_of_etcd(environment, closed_address):
    environment(ENDPOINTS=f"etcd://{closed_address}", USER="ann:secret")
    with raftkv.Client() as kv:
        assert type(kv._kv_engine).__name__ == "EtcdEngine"
        assert kv.endpoints == (closed_address,)
        assert kv._options.login == ("ann", "secret")


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"CERT": CA_FILE}, "RAFTKV_CERT and RAFTKV_KEY"),
        ({"USER": ":x"}, "RAFTKV_USER"),
        ({"ENDPOINTS": "a:b"}, "RAFTKV_ENDPOINTS: .*a:b"),
        ({"INSECURE_SKIP_TLS_VERIFY": "maybe"}, "neither true nor false, but 'maybe'"),
        ({"ENDPOINTS": "'a:1'"}, "RAFTKV_ENDPOINTS must not be in quotes"),
    ],
)
def test_a_wrong_variable_is_named(environment, variables, message):
    environment(**variables)
    with pytest.raises(ConfigError, match=message):
        raftkv.Client()
