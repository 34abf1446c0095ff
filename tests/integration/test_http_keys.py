"""/kv/KEY on real members: keys, values, conditions, refusals, logins, web pages, and a killed leader."""

import gzip
import http.client
import json
import shutil
import socket
import subprocess
from base64 import b64encode
from contextlib import closing
from typing import NamedTuple
from urllib.parse import quote

import pytest

import raftkv
from raftkv.errors import LeadershipLost, OutcomeUnknown
from raftkv.server.http_keys import _failure
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from tests.support.processes.console import Browser
from tests.support.processes.users import ANN, ENVIRONMENT, ROOT, found
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration
needs_curl = pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")

PAGE = "http://page.invalid"
SECRET = b"s3cret"


class Reply(NamedTuple):
    status: int
    body: bytes
    headers: http.client.HTTPMessage

    @property
    def etag(self):
        return self.headers["ETag"]

    def refusal(self, status):
        """The message of an error that has changed nothing."""
        assert self.status == status, self.body
        assert SECRET not in self.body
        assert json.loads(self.body)["may_have_happened"] is False
        return json.loads(self.body)["message"]


def client_of(node):
    def ask(method, path, body=None, **headers):
        with closing(http.client.HTTPConnection(node.client_endpoint, timeout=30)) as connection:
            connection.request(method, path, body, {name.replace("_", "-"): text for name, text in headers.items()})
            response = connection.getresponse()
            return Reply(response.status, response.read(), response.headers)

    return ask


def basic(name, password):
    return {"Authorization": "Basic " + b64encode(f"{name}:{password}".encode()).decode()}


@pytest.fixture(scope="module")
def shared_cluster():
    with Cluster(ClusterOptions(environment={"RAFTKV_CORS": PAGE})) as cluster:
        yield cluster


@pytest.fixture
def ask(healthy):
    return client_of(healthy.followers()[0])


def test_the_remaining_time(ask):
    ask("GET", "/kv/left?ttl").refusal(404)
    assert ask("PUT", "/kv/left?ttl=1h30m", "v").status == 204
    assert 5000 < float(ask("GET", "/kv/left?ttl").body) <= 5400
    ask("GET", "/kv/left?ttl=5").refusal(400)
    ask("GET", "/kv/left?ttl", If_None_Match="*").refusal(400)
    assert ask("PUT", "/kv/left", "v").status == 204
    assert ask("GET", "/kv/left?ttl").body == b"inf\n"


def test_the_key_is_the_rest_of_the_path(ask, kv):
    keys = {text: text.encode() for text in ("a/b", "/a", "a//b/", "..", "a/../b", "./a", "a+b;c=d", "../status")}
    keys |= {"a%2Fc": b"a/c", "%ff": b"\xff", "%25ff": b"%ff", "%00": b"\0"}
    keys[quote(bytes(range(256)))] = bytes(range(256))
    for path, key in keys.items():
        assert ask("PUT", f"/kv/{path}", path).status == 204
        assert kv.get(key) == ask("GET", f"/kv/{path}").body == path.encode()
    for path in keys:
        assert ask("DELETE", f"/kv/{path}").status == 204
        ask("GET", f"/kv/{path}").refusal(404)
        ask("DELETE", f"/kv/{path}").refusal(404)


def test_a_value_comes_back_as_it_was_sent_and_only_as_a_download(ask, kv):
    for value in (b"", b"<script>1</script>\r\n", bytes(range(256)) * 4096):
        for body in (value, iter([value[:3], value[3:]])):
            written = ask("PUT", "/kv/v.html", body, Content_Type="text/html")
            read, head = ask("GET", "/kv/v.html", Accept="text/html"), ask("HEAD", "/kv/v.html")
            assert (read.status, read.body) == (200, value)
            assert written.etag == read.etag == head.etag == f'"{kv.get_kv("v.html").mod_revision}"'
            assert head.headers["Content-Length"] == str(len(value))
            assert dict(read.headers).items() >= {
                ("Content-Type", "application/octet-stream" + "; charset=utf-8" * value.isascii()),
                ("Content-Disposition", "attachment"),
                ("X-Content-Type-Options", "nosniff"),
                ("Cross-Origin-Resource-Policy", "same-origin"),
                ("Cache-Control", "no-store, no-transform"),
            }


@pytest.mark.parametrize(("method", "query"), [("PUT", ""), ("PUT", "?ttl=1h"), ("DELETE", ""), ("GET", "")])
def test_conditions(ask, kv, method, query):
    matching, others = ('"{0}"', "{0}", "*", '"1", "{0}", 999999', '"{0}",', ", 1,, {0}"), ('"1"', "1, 999999")
    cases = [({"If_Match": text}, text in matching) for text in matching + others]
    cases += [({"If_None_Match": text}, text in others) for text in (*matching, *others, 'W/"{0}"')]
    cases += [({"If_Match": "1, {0}", "If_None_Match": text}, text == "1") for text in ("1", "{0}", "*")]
    for headers, holds in cases:
        etag = ask("PUT", "/kv/c", SECRET).etag
        reply = ask(method, f"/kv/c{query}", **{name: text.format(etag.strip('"')) for name, text in headers.items()})
        if method == "GET":
            assert (reply.status, reply.etag) == (200 if holds else 304 if "If_None_Match" in headers else 412, etag)
        elif holds:
            assert (reply.status, kv.get("c")) == (204, b"" if method == "PUT" else None), headers
        else:
            assert etag.strip('"') in reply.refusal(412)
            assert (reply.etag, kv.get("c")) == (etag, SECRET)


def test_a_text_names_its_charset(ask):
    for encoding, charset in (("utf-8", "utf-8"), ("latin-1", None), ("utf-16", None)):
        ask("PUT", "/kv/text", "25 °C".encode(encoding))
        read = ask("GET", "/kv/text")
        assert (read.body.decode(encoding), read.headers.get_content_charset()) == ("25 °C", charset)


def test_the_tag_of_a_proxy_matches_no_revision(ask):
    etag = ask("PUT", "/kv/cached", "v").etag
    for tag in (f'{etag[:-1]}-gzip"', 'W/"abc"', f'"a,{etag[1:-1]},b"'):
        assert ask("GET", "/kv/cached", If_None_Match=tag).body == b"v"
        assert ask("HEAD", "/kv/cached", If_None_Match=f"{tag}, {etag}").status == 304
        ask("PUT", "/kv/cached", If_None_Match=tag).refusal(400)


@pytest.mark.parametrize("kind", [OutcomeUnknown, LeadershipLost])
def test_the_code_of_an_error_agrees_with_its_outcome(kind):
    for may_have_happened, expected in ((True, (504, kind.code)), (False, (503, "unreachable"))):
        response = _failure(kind(may_have_happened=may_have_happened))
        assert (response.status, json.loads(response.body)["code"]) == expected


def test_conditions_on_a_missing_key(ask):
    for method in ("PUT", "DELETE"):
        for tag in ("*", "5", "5, 6"):
            reply = ask(method, "/kv/missing", If_Match=tag)
            assert "does not exist" in reply.refusal(412)
            assert reply.etag is None
    ask("DELETE", "/kv/missing", If_None_Match="*").refusal(404)
    assert ask("PUT", "/kv/missing", If_None_Match="*").status == 204


def test_what_is_not_understood_is_refused_with_advice(healthy, ask):
    etag = ask("PUT", "/kv/r", "old").etag
    for tag in ("", '""', ",", "0", "-1", '"7', "7 8", "*, 7", '"*"', "9" * 30, "\xb2", "1," * 40 + "1", SECRET):
        for name in ("If-Match", "If-None-Match"):
            for method in ("PUT", "DELETE"):
                assert name in ask(method, "/kv/r", **{name: tag}).refusal(400)
    advice = {"?cas=0": "If-Match", "?raw": "raw value", "?recurse": "--prefix", "?s3cret": "%3F", "?": "%3F"}
    advice |= {"?ttl=1&ttl=2": "once", "%": "%25", "#x": "%23", "?TTL=1": "ttl=30s", "?ttl=999999999d": ""}
    advice |= {f"?ttl={text}": "30s" for text in ("", "0", "-1", "nan", "inf", "5ms")}
    advice["?value=s3cret" + "x" * 9000] = "8190 bytes"
    for rest, words in advice.items():
        assert words in ask("PUT", f"/kv/r{rest}", SECRET).refusal(400)
    for name, text in {"If-Match": f"W/{etag}", "Content-Encoding": "gzip", "Content-Range": "bytes 1-2/3"}.items():
        assert name in ask("PUT", "/kv/r", gzip.compress(SECRET), **{name: text}).refusal(400)
    ask("PUT", "/kv/r", SECRET, Content_Encoding="gzip").refusal(400)
    assert "PUT" in ask("DELETE", "/kv/r?ttl=1").refusal(400)
    assert "no body" in ask("DELETE", "/kv/r", SECRET).refusal(400)
    assert "-X PUT" in ask("POST", "/kv/r", SECRET).refusal(405)
    for path in ("/v1/kv/r", "/kv/", "/kv"):
        assert "/kv/KEY" in ask("PUT", path, SECRET).refusal(400)
    assert ask("GET", "/kv/r").etag == etag
    assert "Traceback" not in healthy.report()


def test_an_oversized_or_incomplete_body_is_not_stored(healthy, ask):
    host, _, port = healthy.leader().client_endpoint.rpartition(":")
    for rest, status in (
        (b"Expect: 100-continue\r\nContent-Length: 9999999999\r\n\r\n", b"413"),
        (b"Transfer-Encoding: chunked\r\n\r\nffffff\r\n" + bytes(1_700_000), b"413"),
        (b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\nzz\r\n", b"400"),
        (b"Expect: 100-continue\r\nContent-Length: 9\r\n\r\nhalf", b"100"),
    ):
        with socket.create_connection((host, int(port)), timeout=20) as connection:
            connection.sendall(b"PUT /kv/partial HTTP/1.1\r\nHost: x\r\n" + rest)
            assert connection.recv(4096).split()[1] == status
    ask("GET", "/kv/partial").refusal(404)


def test_a_key_expires_and_piles_up_no_leases(ask, kv):
    before = len(kv.leases())
    for text, seconds in (("300", 300), ("400s", 400), ("1.5h", 5400)):
        assert ask("PUT", f"/kv/t?ttl={text}", "v").status == 204
        assert seconds <= kv.lease_ttl(kv.get_kv("t").lease).ttl < seconds * 1.2
    for _ in range(10):
        assert ask("PUT", "/kv/t?ttl=1.5h", "v").status == 204
        ask("PUT", "/kv/t?ttl=1.5h", If_None_Match="*").refusal(412)
    assert len(kv.leases()) <= before + 4
    assert ask("PUT", "/kv/t?ttl=1", "v").status == 204
    wait_until(lambda: ask("GET", "/kv/t").status == 404, "the key to expire")


def test_only_pages_of_allowed_origins_are_served(ask):
    for method in ("OPTIONS", "PUT", "GET", "DELETE"):
        ask(method, "/kv/page", Origin="http://other.invalid").refusal(403)
        ask(method, "/kv/page", Sec_Fetch_Site="same-site").refusal(403)
        status, _, headers = ask(method, "/kv/page", Origin=PAGE, Sec_Fetch_Site="cross-site")
        assert status in (200, 204)
        assert (headers["Access-Control-Allow-Origin"], headers["Access-Control-Expose-Headers"]) == (PAGE, "ETag")
        assert "if-match" in headers["Access-Control-Allow-Headers"]
        assert "Access-Control-Allow-Credentials" not in headers


def test_the_consoles_list_explains_a_prefix_in_plain_text(ask):
    assert b"hint" not in ask("GET", "/api/v1/keys?prefix=big").body
    ask("PUT", "/kv/big")
    assert "prefix=Ymln" in json.loads(ask("GET", "/api/v1/keys?prefix=big").body)["hint"]


@needs_curl
def test_curl_uploads_a_file(healthy, kv, tmp_path):
    value, file = bytes(range(256)) * 4096, tmp_path / "file"
    file.write_bytes(value)
    for number, words in enumerate((["-T", file], ["-T", "-"], ["-XPUT", "--data-binary", f"@{file}"])):
        url = f"http://{healthy.leader().client_endpoint}/kv/curl{number}"
        command = ["curl", "-fsS", "--noproxy", "*", "--expect100-timeout", "600", *words, url]
        subprocess.run(command, input=value, check=True, timeout=60)
        assert kv.get(f"curl{number}") == value


def test_logins_and_rights(make_cluster):
    cluster = make_cluster(ENVIRONMENT, size=1).start()
    found(cluster)
    node = cluster.nodes[0]
    ask, browser = client_of(node), Browser(node)
    browser.get("session")
    assert browser.ask("/api/v1/login", {"user": ROOT[0], "password": ROOT[1]})[0] == 200
    for method, query in (("PUT", ""), ("PUT", "?ttl=60"), ("GET", ""), ("DELETE", "")):
        for headers in ({}, basic("ann", "s3cret"), {"Cookie": browser.cookie}, {"Authorization": "Bearer x"}):
            reply = ask(method, f"/kv/a/2{query}", **headers)
            reply.refusal(401)
            assert reply.headers["WWW-Authenticate"].startswith("Basic")
        for condition, rights in (({}, "write"), ({"If_Match": "1"}, "read and write")):
            message = ask(method, f"/kv/b/1{query}", **condition, **basic(*ANN)).refusal(403)
            assert message == f"user 'ann' has no permission to {'read' if method == 'GET' else rights} 'b/1'"
        assert ask(method, f"/kv/a/2{query}", **basic(*ANN)).status in (200, 204)
    assert ask("GET", "/kv/b/1", Authorization=f"Bearer {browser.cookie.partition('=')[2]}").body == b"1"
    before = node.status()["commit_index"]
    assert {ask("GET", "/kv/a/1", **basic(*ANN)).body for _ in range(20)} == {b"1"}
    assert node.status()["commit_index"] < before + 5


def test_a_follower_waits_for_the_next_leader(healthy, ask):
    etag = ask("PUT", "/kv/election", "old").etag
    healthy.leader().kill()
    assert ask("GET", "/kv/election").body == b"old"
    assert ask("PUT", "/kv/election", "new", If_Match=etag).status == 204


@pytest.mark.long
def test_without_a_majority_an_error_says_whether_the_write_may_have_happened(real_cluster):
    ask = client_of(real_cluster.leader())
    for node in real_cluster.followers():
        node.pause()
    pending = ask("PUT", "/kv/k", SECRET)
    assert (pending.status, json.loads(pending.body)["may_have_happened"]) == (504, True)
    ask("PUT", "/kv/k", SECRET).refusal(503)


INCREMENT = """
while [ ! -e stop ]; do for member; do
    read=$(curl -fs --noproxy '*' -m 20 -w ' %header{etag}' "http://$member/kv/n") || continue
    next=$((${read% *} + 1))
    curl -s --noproxy '*' -m 20 -o /dev/null -w "%{http_code} $next\\n" \
        -X PUT -H "If-Match: ${read#* }" -d $next "http://$member/kv/n" >> outcomes
done; done
"""


@needs_curl
@pytest.mark.long
def test_twenty_curl_loops_lose_no_increment_through_a_killed_leader(real_cluster, tmp_path):
    def written(*statuses):
        rows = map(str.split, (tmp_path / "outcomes").read_text().split("\n")[:-1])
        return [int(number) for status, number in rows if status in statuses]

    (tmp_path / "outcomes").touch()
    assert client_of(real_cluster.leader())("PUT", "/kv/n", "0").status == 204
    command = ["sh", "-c", INCREMENT, "sh", *real_cluster.endpoints.split(",")]
    loops = [subprocess.Popen(command, cwd=tmp_path) for _ in range(20)]
    try:
        wait_until(lambda: len(written("204")) >= 20, "increments", deadline_s=120)
        real_cluster.leader().kill()
        before = len(written("204"))
        wait_until(lambda: len(written("204")) >= before + 20, "increments under the next leader", deadline_s=120)
    finally:
        (tmp_path / "stop").touch()
        for loop in loops:
            loop.wait(150)
    with raftkv.Client(real_cluster.endpoints, timeout=20) as kv:
        final = kv.get_kv("n")
    acknowledged, counted = written("204"), set(range(1, int(final.value) + 1))
    assert written("412")
    assert len(set(acknowledged)) == len(acknowledged)
    assert final.version == len(counted) + 1
    assert set(acknowledged) <= counted <= set(written("204", "504", "000"))
