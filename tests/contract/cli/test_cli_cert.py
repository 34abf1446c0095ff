"""`raftkv cert`: who accepts its certificates, who can read its files, and what it refuses."""

import errno
import json
import os
import shutil
import ssl
import sys
import time
import tomllib
from contextlib import suppress
from pathlib import Path

import pytest

from tests.contract.messages import mentions


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def made(cli):
    members = "n1=192.0.2.1", "root=[2001:db8::2]:1:2", "n3.invalid"
    options = "--client-cert-auth", "--cluster-name=prod", "--host=kv.invalid"
    assert cli("cert", "init", *members, *options).code == 0
    assert cli("cert", "user", "ann").code == 0


def contents():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def user_seen(server, client, host, trusting=None):
    """Connects two sets of files, given by the start of their paths. Returns the client's common name."""
    contexts = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context, own, ca in zip(contexts, (server, client), (server, trusting or client), strict=True):
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT  # This is the default from Python 3.13 on.
        context.load_cert_chain(f"tls/{own}cert.pem", f"tls/{own}key.pem")
        context.load_verify_locations(f"tls/{ca}ca.pem")
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = contexts[0].wrap_bio(up, down, server_side=True), contexts[1].wrap_bio(down, up, server_hostname=host)
    for side in sides * 4:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return dict(part[0] for part in sides[0].getpeercert()["subject"]).get("commonName")


@pytest.mark.slow
def test_each_certificate_serves_only_its_purpose(made):
    for host in ("192.0.2.1", "kv.invalid", "localhost", "127.0.0.1"):
        assert user_seen("members/n1/", "users/ann/", host) == "ann"
    assert user_seen("members/n1/", "members/root/", "192.0.2.1") is None
    assert user_seen("members/root/peer-", "members/n1/peer-", "2001:db8::2") == "n1"
    for server, client, host in (
        ("members/n1/peer-", "users/ann/", "192.0.2.1"),
        ("members/n1/", "members/root/peer-", "192.0.2.1"),
        ("members/n1/peer-", "members/root/peer-", "127.0.0.1"),
        ("users/ann/", "members/n1/", "ann"),
    ):
        with pytest.raises(ssl.SSLCertVerificationError):
            user_seen(server, client, host, trusting=server)


def test_each_key_is_private_and_in_one_file(made):
    keys = {path: content for path, content in contents().items() if content and b"PRIVATE" in content}
    assert len(set(keys.values())) == len(keys) == 2 + 3 * 2 + 1
    assert {path.stat().st_mode & 0o777 for path in (*keys, *Path().rglob("*.toml"))} == {0o600}


@pytest.mark.slow
def test_a_further_member_has_the_options_of_the_first_and_cannot_bootstrap(cli, made):
    for host in ("192.0.2.4", "192.0.2.5"):
        assert cli("cert", "member", f"n4={host}").code == 0
        first, new = (tomllib.loads(Path(f"tls/members/{name}/raftkv.toml").read_text()) for name in ("n1", "n4"))
        assert (new["cluster_name"], new["client_cert_auth"]) == ("prod", True)
        assert (new["initial_cluster"], new["join"]) == (first["initial_cluster"], f"{first['join']},{host}:2379")
        assert user_seen("members/n4/", "users/ann/", "kv.invalid")
        assert user_seen("members/n4/peer-", "members/n1/peer-", host)
        shutil.rmtree("tls/members/n4")
    assert mentions(cli("cert", "renew").stderr, "n4")


@pytest.mark.parametrize(("names", "count"), [((), 14), (("n1", "ann"), 6)])
def test_a_renewal_changes_only_the_contents_of_pairs(cli, made, names, count):
    key, owner = Path("tls/members/n1/key.pem"), os.getuid() or 10001
    os.chown(key, owner, -1)
    key.chmod(0o640)
    before = contents()
    assert cli("cert", "renew", *names).code == 0
    changed = [path for path, content in contents().items() if content != before[path]]
    assert len(changed) == count and all(path.name.endswith(("key.pem", "cert.pem")) for path in changed)
    assert (key.stat().st_uid, key.stat().st_mode & 0o777) == (owner, 0o640)
    assert user_seen("members/n1/", "users/ann/", "kv.invalid") == "ann"


def test_no_certificate_outlives_its_ca(cli, made):
    done = cli("cert", "renew", "ann", "--days=3650", "-o", "json")
    assert json.loads(done.stdout)[0]["expires"] in done.stderr


def test_bad_names_and_addresses_write_nothing(bad_usage):
    hosts = "", "a b", "0.0.0.0", "*", "192.0.2.256", "a:2380", "a:1:1", "a:1:65536", "https://a", "a..b", "::1", "n1"
    for member in ("../n2", "n2,n3", "N1=b", "", *(f"n2={host}" for host in hosts)):
        bad_usage("cert", "init", "n1", member)
    for user in ("../root", "root ", "ann,CN=root", "é" * 33, ".."):
        bad_usage("cert", "user", user)
    assert not contents()


def test_a_refusal_changes_nothing(cli, made):
    shutil.copytree("tls/users/ann", "tls/users/admin")
    shutil.copytree("tls", "mixed")
    shutil.copy("mixed/ca/peer-key.pem", "mixed/ca/client-key.pem")
    before = contents()
    existing = "init n9", "member n1", "member n9=192.0.2.1", "user ann"
    for line in (*existing, "renew n1 n9", "renew admin", "renew --dir none", "renew n1 --dir mixed"):
        done = cli("cert", *line.split())
        assert (done.code, len(done.stderr.splitlines())) == (1, 1), line
    assert contents() == before


@pytest.mark.parametrize("line", ["init n1 --dir a/b", "member n4", "user bob", "renew"])
def test_a_full_disk_changes_nothing(cli, made, monkeypatch, line):
    before, synced = contents(), []

    def fsync(descriptor):
        synced.append(descriptor)
        if len(synced) == 3:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    assert cli("cert", *line.split()).code == 1
    assert contents() == before


def test_the_missing_extra_is_named(cli, monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography", None)
    assert "[cert]" in cli("cert", "init", "n1").stderr
    assert not contents()


def test_only_the_folder_of_the_cas_is_private(made):
    Path("usual").mkdir(0o755)
    assert Path("tls/ca").stat().st_mode & 0o777 == 0o700
    assert Path("tls").stat().st_mode == Path("tls/members/n1").stat().st_mode == Path("usual").stat().st_mode


def test_a_forgotten_or_mistyped_host_is_refused(cli):
    assert cli("cert", "init", "n1=192.0.2.1").code == 0
    before = contents()
    assert "n6=HOST" in cli("cert", "member", "n6").stderr
    said = cli("cert", "member", "n6=192.0.2.1").stderr
    assert "n1" in said and "delete" not in said
    assert contents() == before
    assert cli("cert", "member", "n6=n6").code == 0


def test_a_host_name_can_be_added_later(cli, made):
    shutil.rmtree("tls/members/n1")
    assert cli("cert", "member", "n1=192.0.2.1", "--host=new.invalid").code == cli("cert", "renew").code == 0
    assert user_seen("members/n1/", "users/ann/", "new.invalid")


def test_without_further_hosts_a_certificate_names_only_its_member_and_loopback(cli):
    from cryptography import x509

    assert cli("cert", "init", "n1=192.0.2.1").code == cli("cert", "member", "n2=192.0.2.2").code == 0
    certificate = x509.load_pem_x509_certificate(Path("tls/members/n2/cert.pem").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert {str(name.value) for name in names} == {"192.0.2.2", "localhost", "127.0.0.1", "::1"}


@pytest.mark.slow
def test_a_renewal_adds_hosts_and_later_ones_keep_them(cli, made):
    for line in ("renew --host all.invalid", "renew n1 --host 192.0.2.9", "member n4=192.0.2.4", "renew"):
        assert cli("cert", *line.split()).code == 0
    for member, host in (("n1", "192.0.2.9"), ("n1", "kv.invalid"), ("root", "all.invalid"), ("n4", "all.invalid")):
        assert user_seen(f"members/{member}/", "users/ann/", host)
    for server, host in (("members/root/", "192.0.2.9"), ("members/n1/peer-", "all.invalid")):
        with pytest.raises(ssl.SSLCertVerificationError):
            user_seen(server, server, host)
    assert cli("cert", "renew", "ann", "--host=a.invalid").code == 2
    said = cli("cert", "member", "n1=192.0.2.1", "--host=a.invalid").stderr
    assert "--host" in said and "delete" not in said


def append(source, *targets):
    for target in map(Path, targets):
        target.write_bytes(target.read_bytes() + Path(source).read_bytes())


def refused_renewal(cli):
    before, done = contents(), cli("cert", "renew", "--host=a.invalid")
    assert done.code == 1 and contents() == before
    return done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("file", ["ca.pem", "members/n1/ca.pem", "members/root/peer-ca.pem", "users/ann/ca.pem"])
def test_a_renewal_refuses_a_ca_file_without_its_ca_and_keeps_a_further_ca(cli, made, file):
    assert cli("cert", "init", "n1", "--dir=other").code == 0
    append("other/ca.pem", f"tls/{file}")
    both, done = Path("tls", file).read_bytes(), cli("cert", "renew")
    assert done.code == 0 and file in done.stderr and Path("tls", file).read_bytes() == both
    shutil.copy("other/ca.pem", f"tls/{file}")
    assert file in refused_renewal(cli)


@pytest.mark.slow
def test_a_folder_may_trust_its_former_ca_only_during_a_change(cli, made):
    assert cli("cert", "init", "unused", "--dir=next").code == 0
    append("next/ca.pem", *Path("tls").rglob("ca.pem"))
    for file in Path("next/ca").glob("client*"):
        shutil.copy(file, "tls/ca")
    refused_renewal(cli)

    shutil.copytree("tls", "repaired")
    for file in Path("repaired").rglob("ca.pem"):
        shutil.copy("next/ca.pem", file)
    assert cli("cert", "renew", "--dir=repaired").code == 0

    shutil.move("next", "tls")
    done = cli("cert", "renew")
    assert done.code == 0 and "tls/next" in done.stderr
    assert user_seen("members/n1/", "users/ann/", "kv.invalid", trusting="next/") == "ann"


def test_a_renewal_skips_a_copy_but_no_member(cli, made):
    shutil.copytree("tls/members/n1", "tls/members/n1.old")
    assert cli("cert", "renew").code == 0
    shutil.copytree("tls/ca", "before")
    assert cli("cert", "member", "n4=192.0.2.4").code == 0
    shutil.copytree("before", "tls/ca", dirs_exist_ok=True)
    assert "n4" in refused_renewal(cli)
    assert cli("cert", "renew", "n1").code == 0


def test_a_renewal_says_how_to_forget_a_removed_member(cli, made):
    shutil.rmtree("tls/members/n1")
    assert "tls/ca/cluster.json" in cli("cert", "renew").stderr
    record = Path("tls/ca/cluster.json")
    document = json.loads(record.read_text())
    document["members"] = [member for member in document["members"] if member["name"] != "n1"]
    record.write_text(json.dumps(document))
    renewed = cli("cert", "renew")
    assert renewed.code == 0 and "not renewed" not in renewed.stderr


def test_a_renewal_keeps_only_a_short_validity_of_a_user(cli):
    from cryptography import x509

    def days_after(*options):
        assert cli("cert", "renew", *options).code == 0
        found = [x509.load_pem_x509_certificate(file.read_bytes()) for file in sorted(Path().rglob("cert.pem"))]
        return [round((each.not_valid_after_utc.timestamp() - time.time()) / 86400) for each in found]

    for line in ("init n1 --days 7", "user ann --days 700", "user guest --days 7"):
        assert cli("cert", *line.split()).code == 0
    assert days_after() == days_after() == [365, 365, 7]
    assert days_after("guest", "--days=30") == [365, 365, 30]


def test_a_validity_that_apple_refuses_gets_a_warning(cli, made):
    for name, days, is_refused in (("n1", 824, False), ("n1", 825, True), ("ann", 825, False)):
        assert ("Apple" in cli("cert", "renew", name, f"--days={days}").stderr) == is_refused


@pytest.mark.parametrize("action", ["user", "member"])
def test_a_new_folder_gets_a_warning_during_a_change_and_beside_a_retired_ca(cli, action):
    assert cli("cert", "init", "n1").code == 0
    assert "replace-the-cas" not in cli("cert", action, "before").stderr
    assert cli("cert", "init", "unused", "--dir", "tls/next").code == 0
    during = cli("cert", action, "during")
    Path("tls/next/ca.pem").replace("tls/ca.pem")
    Path("tls/next").rename("elsewhere")
    for done in (during, cli("cert", action, "after")):
        assert done.code == 0 and "replace-the-cas" in done.stderr
