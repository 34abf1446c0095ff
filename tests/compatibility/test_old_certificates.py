"""`raftkv cert` of this version renews and extends the folder that a release has made.

The recordings have no private keys, and their certificates expire. So each CA gets a new key and new dates here.
"""

import json
import shutil
import tomllib
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.in_process import run_in_process

from .contents_0_7 import ADDED_MEMBER
from .stored import folders_with

pytestmark = pytest.mark.slow


def load(text):
    return x509.load_pem_x509_certificate(text.encode())


def revive_ca(path):
    """Signs the CA's certificate again with a new key, and returns it."""
    old, now = load(path.read_text()), datetime.now(UTC)
    key = ec.generate_private_key(old.public_key().curve)
    builder = x509.CertificateBuilder().subject_name(old.subject).issuer_name(old.issuer).public_key(key.public_key())
    builder = builder.serial_number(1).not_valid_before(now).not_valid_after(now + timedelta(days=1000))
    for extension in old.extensions:
        is_of_key = isinstance(extension.value, x509.SubjectKeyIdentifier)
        value = x509.SubjectKeyIdentifier.from_public_key(key.public_key()) if is_of_key else extension.value
        builder = builder.add_extension(value, extension.critical)
    new = builder.sign(key, old.signature_hash_algorithm)
    for copy in path.parents[1].rglob("*.pem"):
        copy.write_bytes(copy.read_bytes().replace(old.public_bytes(Encoding.PEM), new.public_bytes(Encoding.PEM)))
    path.with_stem(f"{path.stem}-key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return new


def identity(certificate):
    """The name, the hosts and the uses that a certificate is valid for."""
    kinds = x509.SubjectAlternativeName | x509.ExtendedKeyUsage
    listed = {item for each in certificate.extensions if isinstance(each.value, kinds) for item in each.value}
    return certificate.subject, listed


def days_valid(certificate):
    return round((certificate.not_valid_after_utc - certificate.not_valid_before_utc) / timedelta(days=1))


@pytest.mark.parametrize("folder", folders_with("certificates.json"))
def test_new_certificates_and_settings_match_those_of_the_release(folder, tmp_path):
    recorded = json.loads((folder / "certificates.json").read_text())
    for name, text in recorded.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    authorities = {ca.subject: ca for ca in (revive_ca(tmp_path / f"ca/{name}.pem") for name in ("client", "peer"))}

    def run_and_compare(*words):
        done = run_in_process("cert", *words, "--dir", str(tmp_path), environment={})
        assert done.returncode == 0, done.stderr
        for name, old in recorded.items():
            new = (tmp_path / name).read_text()
            if name.endswith("cert.pem"):
                load(new).verify_directly_issued_by(authorities[load(old).issuer])
                assert identity(load(new)) == identity(load(old)), name
                assert days_valid(load(new)) == days_valid(load(old)), name
            elif name.endswith(".toml"):
                assert tomllib.loads(new).items() >= tomllib.loads(old).items(), name

    run_and_compare("renew")
    shutil.rmtree(tmp_path / "members/n3")
    run_and_compare("member", *ADDED_MEMBER)
