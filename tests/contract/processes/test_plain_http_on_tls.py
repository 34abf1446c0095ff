"""Who gets an answer after using http:// on a port with TLS."""

import http.client
from contextlib import closing

import pytest

from tests.contract.support import raftkv_, wait_until

pytestmark = pytest.mark.integration


def test_a_browser_gets_advice_and_a_script_gets_a_connection_error(make_cluster, tmp_path):
    cluster, folder = make_cluster(size=1), tmp_path / "members/n1"
    assert raftkv_(cluster, "cert", "init", "n1", "--dir", str(tmp_path))[0] == 0
    cluster["n1"].start(environment={"RAFTKV_CERT_FILE": f"{folder}/cert.pem", "RAFTKV_KEY_FILE": f"{folder}/key.pem"})
    wait_until(lambda: raftkv_(cluster, "health", f"--cacert={folder}/ca.pem")[0] == 0, "the member", deadline_s=60)

    def ask(method, path, headers):
        with closing(http.client.HTTPConnection(cluster.endpoints, timeout=30)) as connection:
            connection.request(method, path, headers=headers)
            answer = connection.getresponse()
            return answer.status, b"https://" in answer.read()

    assert ask("GET", "/", {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}) == (400, True)
    # Without --fail, curl exits with 0 after any answer.
    for method, path in (("GET", "/readyz"), ("PUT", "/kv/key")):
        for headers in ({"Accept": "*/*"}, {"Accept": "application/json"}, {}):
            with pytest.raises(ConnectionError):
                ask(method, path, headers)
