"""The URLs that Celery's settings can have, and what is shown of them."""

import pytest

import raftkv
from raftkv.errors import ConfigError
from raftkv.integrations.celery.address import find, without_password


@pytest.mark.parametrize(
    ("url", "endpoints", "prefix"),
    [
        ("raftkv://", ("127.0.0.1:2379",), b"celery/"),
        ("raftkv://n1:1,n2", ("n1:1", "n2:2379"), b"celery/"),
        ("raftkv://me:a%40b@n1:1,[::1]:2/shop/a?x=1", ("n1:1", "[::1]:2"), b"shop/a/"),
        ("https://n1:1,n2:2/shop/", ("n1:1", "n2:2"), b"shop/"),  # kombu and Celery take `raftkv+` away
    ],
)
def test_addresses(url: str, endpoints: tuple[str, ...], prefix: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAFTKV_ENDPOINTS", raising=False)
    found = find(url)
    assert (found.kv.endpoints, found.prefix) == (endpoints, prefix)
    assert found is find(url) and found is not find(url, {"timeout": 3})
    assert found.kv._options.login == (("me", "a@b") if "me:" in url else None)
    assert (found.kv._options.tls is not None) == url.startswith("https")


def test_the_environment_has_what_the_url_leaves_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKV_ENDPOINTS", "n7:1")
    monkeypatch.setenv("RAFTKV_USER", "me:secret")
    assert find("raftkv://").kv.endpoints == ("n7:1",)
    for url in ("raftkv://", "raftkv://n1:1"):
        assert find(url).kv._options.login == ("me", "secret")


def test_bad_addresses() -> None:
    for url in ("redis://n1:1", "raftkv://n1:x", "raftkv://:pass@n1:1"):
        with pytest.raises(ConfigError):
            find(url)


def test_no_password_is_shown() -> None:
    assert without_password("raftkv://me:a:b@n1:1,n2:2/x") == "raftkv://me:**@n1:1,n2:2/x"
    for url in ("raftkv://me@n1:1", "raftkv://n1:1,n2:2", "https://n1"):
        assert without_password(url) == url


def test_kombu_knows_the_scheme_without_an_import() -> None:
    from celery import Celery  # noqa: F401  # kombu alone loads no plugins
    from kombu import Connection

    connection = Connection("raftkv://me:secret@n1:1,n2:2")
    assert connection.transport.driver_version() == raftkv.__version__
    assert "secret" not in connection.as_uri() and "n1:1,n2:2" in connection.as_uri()
    assert connection.clone().transport.kv.endpoints == ("n1:1", "n2:2")
    secure = Connection("raftkv+https://n1:1,n2:2/x")
    for each in (secure, secure.clone()):
        assert each.transport.kv._options.tls is not None and each.transport.prefix == b"x/"
