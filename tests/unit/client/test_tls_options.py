"""When a client speaks TLS, and what is refused before it connects."""

import pytest
import trustme

import raftkv
from raftkv.client.tls import Tls, connector
from raftkv.errors import ConfigError


@pytest.mark.parametrize(
    ("tls", "endpoints", "speaks"),
    [
        (None, "a:1,b:2", False),
        (None, "http://a:1", False),
        (None, "https://a:1,https://b:2", True),
        (None, ["https://a:1", "https://b:2"], True),
        (Tls(), "a:1", True),
        (Tls(), "https://a:1", True),
    ],
)
def test_when_tls_is_used(tls, endpoints, speaks):
    assert (connector(tls, endpoints) is not None) is speaks


@pytest.mark.parametrize(
    ("tls", "endpoints", "told"),
    [
        (None, "https://a:1,b:2", "use it for all, or for none"),
        (None, "https://a:1,http://b:2", "use it for all, or for none"),
        (Tls(), "http://a:1", "use https://"),
        (Tls(cert_file="/x"), "a:1", "must be used together"),
        (Tls(ca_file="/nowhere/ca.pem"), "a:1", "/nowhere/ca.pem cannot be read"),
    ],
)
def test_contradictory_options_are_refused(tls, endpoints, told):
    for make in (raftkv.Client, raftkv.connect):
        with pytest.raises(ConfigError, match=told):
            make(endpoints, tls=tls)


def test_an_invalid_certificate_file_is_named(tmp_path):
    path = tmp_path / "ca.pem"
    path.write_text("no certificate")
    made = connector(Tls(ca_file=str(path)), "a:1")
    assert made is not None
    with pytest.raises(ConfigError, match=str(path)):
        made.arguments("a")


def test_a_changed_certificate_is_used_unless_it_is_invalid(tmp_path):
    ca = trustme.CA()
    ca_file = tmp_path / "ca.pem"
    ca.cert_pem.write_to_path(ca_file)
    paths = tmp_path / "cert.pem", tmp_path / "key.pem"

    def issue(name: str) -> None:
        issued = ca.issue_cert(name)
        for path, blob in zip(paths, (issued.cert_chain_pems[0], issued.private_key_pem), strict=True):
            blob.write_to_path(path)

    issue("ann")
    made = connector(Tls(str(ca_file), *map(str, paths)), "a:1")
    assert made is not None
    first = made.arguments("a")["ssl"]
    assert made.arguments("a")["ssl"] is first, "made once while nothing changes"
    issue("bob")
    second = made.arguments("a")["ssl"]
    assert second is not first
    paths[1].write_text("half of a file")
    assert made.arguments("a")["ssl"] is second
    issue("eve")
    assert made.arguments("a")["ssl"] is not second
