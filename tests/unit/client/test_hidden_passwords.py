"""No error about an address or a URL shows a part of a password in it."""

import pytest

import raftkv
from raftkv.errors import ConfigError
from raftkv.server.transport.addresses import split_address
from raftkv.torch.url import read_url

PASSWORDS = ["secret", "secret,secret", "secret/secret", "secret?secret", "secret@secret", "secret secret"]


@pytest.mark.parametrize("password", PASSWORDS)
@pytest.mark.parametrize("scheme", ["", "https://", "etcd://", "redis://", "127.0.0.1:1,"])
def test_endpoints(scheme, password):
    endpoints = f"{scheme}ann:{password}@127.0.0.1:1"
    for given in (endpoints, [endpoints], endpoints.encode()):
        with pytest.raises(ConfigError) as raised:
            raftkv.Client(given)
        assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    "url", ["127.0.0.1:1/run?password=secret", "ann:secret/secret@127.0.0.1:1", "ann:secret?secret@127.0.0.1:1/run"]
)
def test_urls_of_pytorch(url):
    with pytest.raises(ConfigError) as raised:
        read_url(f"raftkv://{url}", {"TORCHELASTIC_RUN_ID": "run"})
    assert "secret" not in str(raised.value)


def test_a_login_in_place_of_an_address_of_a_member():
    with pytest.raises(ConfigError, match="must end in a port") as raised:
        split_address("root:secret")
    assert "secret" not in str(raised.value)


def test_a_run_id_may_contain_an_at_sign():
    assert read_url("raftkv://127.0.0.1:1,localhost/ann@lab", {}).run_id == "ann@lab"
