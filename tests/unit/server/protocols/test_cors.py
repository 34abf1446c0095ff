"""Which requests count as those of a foreign page or of a browser, and the settings that allow them."""

import ssl

import pytest
from aiohttp.test_utils import make_mocked_request

from raftkv.errors import ConfigError
from raftkv.server.config.config import load_config
from raftkv.server.console.server import ROUTES, SESSION_ROUTES
from raftkv.server.protocols.etcd.services import GATEWAY
from raftkv.server.protocols.http.cors import BrowserPolicy
from raftkv.server.protocols.http.server import PATHS

CHROMIUM = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64) Chrome/140.0.0.0 Safari/537.36", "Accept-Language": "en"}
POWERSHELL = {"User-Agent": "Mozilla/5.0 (Windows NT; Windows NT 10.0; en-US) WindowsPowerShell/5.1.19041.1"}
NAME = "kv.invalid:2379"


def config_of(directory, **flags):
    return load_config({"name": "n1", "data_dir": "data", **flags}, {}, directory=directory)


def refusal(headers, method="GET", path="/status", policy=None, **options):
    return (policy or BrowserPolicy()).refusal(make_mocked_request(method, path, headers, **options))


@pytest.mark.slow
def test_no_route_is_open_to_a_foreign_page():
    console = [f"/api/v1/{route}" for route in ROUTES | SESSION_ROUTES]
    for path in (*PATHS, *console, *(f"/v3{path}" for path in GATEWAY)):
        assert "setting cors" in refusal({"Host": "127.0.0.1", "Origin": "http://page.invalid"}, "POST", path), path


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"User-Agent": "curl/8.14.1", "Accept": "*/*"},
        {"User-Agent": "python-requests/2.32", "Accept-Encoding": "gzip, deflate", "Connection": "keep-alive"},
        {"User-Agent": "kube-probe/1.33"},
        {"User-Agent": "node", "Accept-Language": "*", "Sec-Fetch-Mode": "cors", "Accept-Encoding": "gzip, deflate"},
        {"User-Agent": "Deno/2.4", "Accept-Language": "*", "Accept-Encoding": "gzip,br"},
        POWERSHELL,
        {"Upgrade": "websocket", "Origin": f"http://{NAME}"},
    ],
)
def test_a_program_may_use_any_name(headers):
    assert refusal(headers | {"Host": NAME}) is None


@pytest.mark.parametrize(
    "headers",
    [
        CHROMIUM,
        CHROMIUM | {"Upgrade": "websocket", "Origin": f"http://{NAME}"},
        POWERSHELL | {"Accept-Language": ""},
        {"User-Agent": "node", "Accept-Language": "*", "Accept-Encoding": "gzip, deflate"},
        {"User-Agent": "curl/8.14.1", "Origin": f"http://{NAME}"},
        {"Sec-Fetch-Site": "same-origin"},
    ],
)
def test_a_browser_needs_a_known_name_or_users_or_tls_even_if_its_page_replaces_headers(headers):
    headers = headers | {"Host": NAME}
    assert "setting host_whitelist" in refusal(headers)
    assert refusal(headers, policy=BrowserPolicy(has_users=lambda: True)) is None
    assert refusal(headers, sslcontext=ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)) is None


def test_the_names_of_a_member(tmp_path):
    config = config_of(tmp_path, listen="*:2379", advertise="N1.kv.invalid:2379", advertise_peer="peer.invalid:2380")
    policy = BrowserPolicy.of(config)
    for host in ("n1", "n1.kv.invalid.:80", "peer.invalid", "LOCALHOST:1", "a.localhost", "10.0.0.1:1", "[::1]:1"):
        assert refusal(CHROMIUM | {"Host": host}, policy=policy) is None, host
    for host in ("n1.invalid", "localhost.invalid", "127.0.0.1.invalid", "a.n1.kv.invalid", "*", ""):
        assert refusal(CHROMIUM | {"Host": host}, policy=policy), host


@pytest.mark.parametrize(
    ("method", "path", "headers", "is_served"),
    [
        ("POST", "/api/v1/login", {"Sec-Fetch-Site": "same-origin"}, True),
        ("POST", "/api/v1/login", {"X-Raftkv-Change": ""}, True),
        ("GET", "/console/app.js", {}, True),
        ("GET", "/console/app.js", {"Sec-Fetch-Site": "cross-site"}, False),
        ("POST", "/api/v1/login", {"X-Raftkv-Change": "", "Sec-Fetch-Site": "same-site"}, False),
        ("POST", "/api/v1/login", {"X-Raftkv-Change": "", "Origin": "null"}, False),
        ("OPTIONS", "/api/v1/login", {"Access-Control-Request-Headers": "x-raftkv-change"}, False),
        ("POST", "/v3/kv/put", {"X-Raftkv-Change": ""}, False),
        ("GET", "/api/v1/keys/a.js", {}, False),
    ],
)
def test_behind_a_proxy_that_replaces_the_host(method, path, headers, is_served):
    sent = CHROMIUM | {"Host": "10.0.0.1:2379", "Origin": "http://proxy.invalid"} | headers
    assert (refusal(sent, method, path) is None) == is_served


@pytest.mark.parametrize("header", ["Origin", "Host"])
def test_a_refusal_shows_a_short_and_escaped_text(header):
    text = refusal(CHROMIUM | {header: "\x1b[2j\u202e" + "x" * 8000})
    assert text.isascii()
    assert text.isprintable()
    assert len(text) < 400
    assert "cors" in text
    assert "host_whitelist" in text


def test_the_spellings_of_the_settings(tmp_path):
    (tmp_path / "raftkv.toml").write_text(
        'cors = ["HTTPS://App.invalid:443/", "http://[::1]:3000"]\nhost_whitelist = []'
    )
    config = config_of(tmp_path)
    assert (config.cors, config.host_whitelist) == (("https://app.invalid", "http://[::1]:3000"), ())
    config = config_of(tmp_path, cors="*", host_whitelist="A.invalid:80, ::1,*")
    assert (config.cors, config.host_whitelist) == (("*",), ("a.invalid", "[::1]", "*"))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("cors", value) for value in ("app.invalid", "null", "http://app.invalid/path", "https://*.invalid", 1)),
        *(("host_whitelist", value) for value in ("http://kv.invalid", "*.invalid", "a b", [1])),
    ],
)
def test_a_value_that_could_never_match_is_refused(tmp_path, name, value):
    with pytest.raises(ConfigError, match=f"--{name.replace('_', '-')}: must be"):
        config_of(tmp_path, **{name: value})
