"""Which ports of a member count as exposed, and when the member logs that."""

import ssl
from contextlib import suppress

import pytest
import trustme

from raftkv.server.config.config import load_config
from raftkv.server.config.tls import client_tls, peer_tls
from raftkv.server.member.exposures import Exposures
from raftkv.server.transport import tls
from tests.support.cases import first_quick

ROOT, OTHER = trustme.CA(), trustme.CA()
LEFT, RIGHT = ROOT.create_child_ca(), ROOT.create_child_ca()
DEEP = LEFT.create_child_ca()
TWINS = [trustme.CA(organization_name="same", organization_unit_name="same") for _ in range(2)]


def port_files(folder, port, authorities):
    """The settings of a port that trusts these CAs. Its own certificate is from the first one."""
    issued = authorities[0].issue_cert("127.0.0.1", common_name="n1")
    contents = {
        "cert_file": b"".join(blob.bytes() for blob in issued.cert_chain_pems),
        "key_file": issued.private_key_pem.bytes(),
        "trusted_ca_file": b"".join(authority.cert_pem.bytes() for authority in authorities),
    }
    for name, content in contents.items():
        (folder / f"{port}{name}").write_bytes(content)
    return {f"{port}{name}": str(folder / f"{port}{name}") for name in contents}


def load(folder, **settings):
    """The exposures of a member with these settings, and the TLS of its two ports."""
    variables = {f"RAFTKV_{name.upper()}": value for name, value in settings.items()}
    config = load_config({"name": "n1", "data_dir": str(folder)}, variables, directory=folder)
    ports = client_tls(config), peer_tls(config)
    return Exposures(config, *ports), *ports


def accepts(server, authority, folder):
    """Whether OpenSSL accepts a certificate of this CA, with its chain, from a client."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    authority.issue_cert("user").private_key_and_cert_chain_pem.write_to_path(str(folder / "user.pem"))
    context.load_cert_chain(folder / "user.pem")
    with suppress(ssl.SSLError):
        tls.handshake_with_itself(tls.Loaded(server.server(), context, {}, 0, server.trust), "127.0.0.1")
        return True
    return False


@pytest.mark.parametrize(
    ("clients", "peers", "is_shared"),
    first_quick(
        [
            pytest.param([ROOT], [ROOT], True, id="one CA in two files"),
            pytest.param([ROOT], [OTHER], False, id="two CAs"),
            pytest.param(TWINS[:1], TWINS[1:], False, id="two CAs of one name"),
            pytest.param([OTHER, ROOT], [TWINS[0], ROOT], True, id="bundles that overlap"),
            pytest.param([OTHER, TWINS[0]], [ROOT, TWINS[1]], False, id="bundles that do not"),
            pytest.param([LEFT], [RIGHT], False, id="two intermediates"),
            pytest.param([LEFT, ROOT], [RIGHT, ROOT], True, id="two intermediates with their root"),
            pytest.param([LEFT], [ROOT], True, id="the peer port trusts the root"),
            pytest.param([ROOT], [RIGHT], True, id="the client port trusts the root"),
            pytest.param([DEEP], [ROOT], True, id="linked by the chain of the certificate file"),
            pytest.param([DEEP], [RIGHT], False, id="different depths"),
        ],
        2,
    ),
)
def test_a_ca_is_shared_if_both_ports_accept_its_certificates(tmp_path, clients, peers, is_shared):
    files = port_files(tmp_path, "", clients) | port_files(tmp_path, "peer_", peers)
    exposures, client, peer = load(tmp_path, **files)
    assert exposures.find(has_users=True) == ["peer_port_shares_ca"] * is_shared
    assert exposures.find(has_users=False) == []
    by_openssl = [all(accepts(port, ca, tmp_path) for port in (client, peer.contexts)) for ca in clients + peers]
    assert any(by_openssl) == is_shared


@pytest.mark.parametrize(
    ("left_out", "more", "codes"),
    first_quick(
        [
            ((), {"peer_cert_allowed_cn": "n1", "peer_client_cert_auth": "true"}, []),
            (("trusted_ca_file",), {}, []),
            (("cert_file", "key_file", "trusted_ca_file"), {}, []),
            (("peer_trusted_ca_file",), {}, ["peer_port_open"]),
            (("peer_cert_file", "peer_key_file", "peer_trusted_ca_file"), {}, ["peer_port_open"]),
            (("peer_trusted_ca_file",), {"allow_insecure_peers": "true"}, ["peer_port_open"]),
        ],
        2,
    ),
)
def test_settings_with_one_ca(tmp_path, left_out, more, codes):
    files = port_files(tmp_path, "", [ROOT]) | port_files(tmp_path, "peer_", [ROOT])
    exposures, _, _ = load(tmp_path, **{name: files[name] for name in files.keys() - left_out}, **more)
    assert exposures.find(has_users=True) == codes


@pytest.mark.parametrize(
    ("listen", "is_exposed"),
    [
        ("127.0.0.1:1,127.0.0.2:1,[::1]:1,localhost:2", False),
        ("0.0.0.0:1", True),
        ("*:1", True),
        ("[::]:1", True),
        ("127.0.0.1:1,192.0.2.1:1", True),
    ],
)
def test_a_client_port_beyond_loopback_needs_users(tmp_path, listen, is_exposed):
    exposures, _, _ = load(tmp_path, listen=listen, advertise="127.0.0.1:1")
    assert exposures.find(has_users=False) == ["client_port_without_users"] * is_exposed
    assert "client_port_without_users" not in exposures.find(has_users=True)


@pytest.mark.slow
def test_the_loaded_files_count_and_each_change_is_logged_once(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(tls, "CHECK_INTERVAL_S", 0)
    exposures, _, peer = load(tmp_path, **port_files(tmp_path, "", [ROOT]), **port_files(tmp_path, "peer_", [OTHER]))
    for authorities, codes in [([OTHER, ROOT], ["peer_port_shares_ca"]), ([OTHER], [])] * 2:
        before = exposures.find(has_users=True)
        port_files(tmp_path, "peer_", authorities)
        assert exposures.find(has_users=True) == before
        peer.contexts.reload_if_changed()
        assert exposures.find(has_users=True) == codes
        exposures.log_new(has_users=True)
        exposures.log_new(has_users=True)
    assert caplog.text.count("the peer port of n1 trusts a CA") == 2


@pytest.mark.parametrize(
    ("on_network", "with_tls", "without_users", "with_users"),
    [
        (["listen_peer"], [], ["peer_port_on_network"], ["peer_port_open"]),
        (["listen_peer"], ["peer_"], [], []),
        (["listen"], ["peer_"], ["client_port_without_users"], ["client_port_without_tls"]),
        (["listen", "listen_peer"], [], ["client_port_without_users"], ["peer_port_open", "client_port_without_tls"]),
        (["listen", "listen_peer"], [""], ["client_port_without_users", "peer_port_on_network"], ["peer_port_open"]),
        (["listen", "listen_peer"], ["", "peer_"], ["client_port_without_users"], []),
    ],
)
def test_each_port_on_the_network_needs_tls(tmp_path, on_network, with_tls, without_users, with_users):
    settings = {name: f"192.0.2.1:{port}" for port, name in enumerate(on_network, start=1)}
    for port in with_tls:
        settings |= port_files(tmp_path, port, [OTHER if port else ROOT])
    exposures, _, _ = load(tmp_path, **settings)
    assert (exposures.find(has_users=False), exposures.find(has_users=True)) == (without_users, with_users)
