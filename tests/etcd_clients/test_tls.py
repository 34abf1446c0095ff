"""Clients over TLS with certificates of their own: what works without works so too, who has none is kept out, and the
name in it is a user.
"""

import subprocess
from pathlib import Path

import pytest

from . import tls_servers
from .environments import LIBRARIES
from .etcdctl import Etcdctl
from .tls_servers import Guarded, trustme

guarded = tls_servers.guarded

pytestmark = pytest.mark.integration

PHASE_S_MAX = 900  # packages may have to be installed
SECONDS_MAX = 120.0
OTHER_AUTHORITIES = (
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
)  # would be believed instead of the one that the client names


def test_etcdctl(guarded: Guarded) -> None:
    ctl = Etcdctl(guarded.servers.endpoints, *guarded.flags)
    ctl("put", "k", "v")
    assert ctl("get", "k") == "k\nv\n"
    revision = ctl.json("get", "k")["header"]["revision"]
    with ctl.staying("watch", "k", f"--rev={revision}") as watch:
        assert watch.lines(3) == ["PUT", "k", "v"]
    (member,) = ctl.json("member", "list")["members"]
    assert member["clientURLs"] == [f"https://{guarded.servers.endpoints}"], "clients learn of others by these"


def test_a_client_without_a_trusted_certificate_is_refused(guarded: Guarded, tmp_path: Path) -> None:
    quick = ("--command-timeout=1s", "--dial-timeout=1s")
    plain = Etcdctl(guarded.servers.endpoints, *quick)
    assert plain.run("get", "k").returncode != 0, "TLS is not a choice"
    nobody = Etcdctl(guarded.servers.endpoints, *quick, f"--cacert={guarded.ca}")
    assert nobody.run("get", "k").returncode != 0
    untrusted = trustme.CA().issue_cert("eve@example.com", common_name="ann")
    untrusted.cert_chain_pems[0].write_to_path(str(tmp_path / "eve.pem"))
    untrusted.private_key_pem.write_to_path(str(tmp_path / "eve-key.pem"))
    files = (f"--cert={tmp_path}/eve.pem", f"--key={tmp_path}/eve-key.pem")
    assert Etcdctl(guarded.servers.endpoints, *quick, f"--cacert={guarded.ca}", *files).run("get", "k").returncode != 0


def test_the_name_in_a_certificate_is_a_user(guarded: Guarded) -> None:
    """Without a password, and a password goes before it."""
    ctl = Etcdctl(guarded.servers.endpoints, *guarded.flags)
    ctl("put", "secret", "v")
    ctl("user", "add", "root:pw")
    ctl("role", "add", "reader")
    ctl("role", "grant-permission", "reader", "readwrite", "open/", "--prefix")
    ctl("user", "add", "ann", "--no-password")
    ctl("user", "grant-role", "ann", "reader")
    ctl("auth", "enable")
    assert ctl("put", "open/k", "v") == "OK\n"
    assert "etcdserver: permission denied" in ctl.refused("get", "secret")
    root = Etcdctl(guarded.servers.endpoints, *guarded.flags, "--user=root:pw")
    assert root("get", "secret") == "secret\nv\n"


@pytest.mark.long
@pytest.mark.parametrize("library", [name for name in LIBRARIES if name not in ("aetcd", "rust")])  # those know no TLS
def test_library(guarded: Guarded, library: str) -> None:
    command, environment = LIBRARIES[library]()
    files = {"TLS_CA": guarded.ca, "TLS_CERT": guarded.certificate, "TLS_KEY": guarded.key}
    done = subprocess.run(
        [*command, "check", guarded.servers.endpoints],
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        env={name: value for name, value in {**environment, **files}.items() if name not in OTHER_AUTHORITIES},
    )
    assert done.returncode == 0, f"{done.stdout[-3000:]}\n{done.stderr[-5000:]}"
