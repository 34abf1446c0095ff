"""What pages of other origins achieve in a real browser. It maps the names below .test to loopback."""

import http.client
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from playwright.sync_api import expect

import raftkv
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions

# Tries each way to write the key `k`, and to read. Returns the ways whose answer the page has seen.
ATTEMPTS = """async (member) => {
  const put = { method: "POST", body: JSON.stringify({ key: btoa("k"), value: btoa("v") }) };
  const ok = (path, options) => fetch(member + path, options).then((answer) => answer.ok, () => false);
  const seen = {
    plain: await ok("/v3/kv/put", put),
    blind: await ok("/v3/kv/put", { ...put, mode: "no-cors", referrerPolicy: "no-referrer" }),
    json: await ok("/v3/kv/put", { ...put, headers: { "Content-Type": "application/json" } }),
    stream: await ok("/v3/watch", { method: "POST", body: JSON.stringify({ create_request: { key: btoa("k") } }) }),
    native: await ok("/", { ...put, method: "RKV1" }),
    status: await ok("/status"),
    console: await ok("/api/v1/keys", { headers: { "User-Agent": "curl" } }),
    cookie: await ok("/api/v1/session", { credentials: "include" }),
    change: await ok("/api/v1/logout", { method: "POST", headers: { "X-Raftkv-Change": "" } }),
    socket: await new Promise((resolve) => {
      const socket = new WebSocket(member.replace("http", "ws") + "/v3/watch");
      socket.onopen = () => resolve(true);
      socket.onerror = () => resolve(false);
    }),
  };
  return Object.keys(seen).filter((way) => seen[way]);
}"""


class Site(BaseHTTPRequestHandler):
    """An empty page. Below /raftkv/, it does what nginx does with `proxy_pass http://n1:PORT/`."""

    def do_GET(self):
        if not self.path.startswith("/raftkv/"):
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<title>a page</title>")
            return
        port = self.server.member_port
        headers = dict(self.headers) | {"Host": f"n1:{port}", "Connection": "close"}
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=20)) as member, suppress(OSError):
            member.request(self.command, self.path.removeprefix("/raftkv"), body, headers)
            answer = member.getresponse()
            self.send_response_only(answer.status)
            for name, value in answer.getheaders():
                if name != "Transfer-Encoding":
                    self.send_header(name, value)
            self.end_headers()
            while part := answer.read1():
                self.wfile.write(part)

    do_POST = do_OPTIONS = do_GET


@pytest.fixture(scope="module")
def site():
    with ThreadingHTTPServer(("127.0.0.1", 0), Site) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def member(site):
    settings = {"RAFTKV_CORS": f"http://app.test:{site.server_port}", "RAFTKV_HOST_WHITELIST": "kv.test"}
    with Cluster(ClusterOptions(size=1, environment=settings)) as cluster:
        site.member_port = int(cluster.start().endpoints.rpartition(":")[2])
        yield cluster.endpoints


@pytest.fixture
def kv(member):
    with raftkv.Client(member) as kv:
        kv.delete("k")
        yield kv


@pytest.mark.parametrize("host", ["page.test", "127.0.0.1"])
def test_a_foreign_page_neither_writes_nor_reads(tab, site, member, kv, host):
    tab.goto(f"http://{host}:{site.server_port}/")
    for address in (member, f"kv.test:{site.member_port}", f"proxy.test:{site.server_port}/raftkv"):
        assert tab.evaluate(ATTEMPTS, f"http://{address}") == []
    assert kv.get("k") is None


def test_a_page_whose_name_now_leads_to_the_member_neither_writes_nor_reads(tab, site, kv):
    address = f"http://rebound.test:{site.member_port}"
    assert "host_whitelist" in tab.goto(address).text()
    assert tab.evaluate(ATTEMPTS, address) == []
    assert kv.get("k") is None


def test_an_allowed_page_uses_the_gateway_but_not_the_console(tab, site, kv):
    tab.goto(f"http://app.test:{site.server_port}/")
    assert tab.evaluate(ATTEMPTS, f"http://kv.test:{site.member_port}") == [
        "plain",
        "json",
        "stream",
        "status",
        "socket",
    ]
    assert kv.get("k") == b"v"


@pytest.mark.parametrize("address", ["kv.test:{0.member_port}", "proxy.test:{0.server_port}/raftkv"])
def test_the_console_under_an_allowed_name_and_behind_a_proxy(tab, site, kv, address):
    kv.put("k", "v")
    tab.goto(f"http://{address.format(site)}/#/keys")
    expect(tab.get_by_role("link", name="k", exact=True)).to_be_visible()
    post = "import(new URL('console/api.js', location.href)).then((api) => api.change('logout', {}))"
    assert tab.evaluate(post)["member"] == "n1"
    tab.goto("about:blank")
