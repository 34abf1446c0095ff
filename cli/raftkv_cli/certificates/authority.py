"""A certificate authority. This is the only module that needs the extra `cert`."""

import secrets
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import NamedTuple, Sequence

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

# A machine whose clock is behind must accept a new certificate, too.
BACKDATED = timedelta(days=1)


class Pair(NamedTuple):
    """A certificate and its private key, as PEM."""

    certificate: bytes
    key: bytes


def new_ca(purpose: str, days: int) -> Pair:
    key = ec.generate_private_key(ec.SECP256R1())
    # The names must differ, because an old and a new CA share a file while one replaces the other.
    name = _subject("CA", f"raftkv {purpose} CA {secrets.token_hex(4)}")
    builder = _builder(name, key, datetime.now(UTC) + timedelta(days=days), is_ca=True)
    return _pair(builder.issuer_name(name).sign(key, hashes.SHA256()), key)


def chosen_days(pem: str, ca_pem: str) -> int | None:
    """The days for which a certificate was made. None if it is unreadable, or if the expiry of its CA shortened it."""
    try:
        certificate = x509.load_pem_x509_certificate(pem.encode())
        ends_of_cas = [ca.not_valid_after_utc for ca in x509.load_pem_x509_certificates(ca_pem.encode())]
    except ValueError:
        return None
    start, end = certificate.not_valid_before_utc + BACKDATED, certificate.not_valid_after_utc
    return None if end in ends_of_cas else max(1, round((end - start) / timedelta(days=1)))


class Authority:
    """Issues certificates for `days`, or until the CA expires. Raises ValueError if the CA is unusable."""

    def __init__(self, pair: Pair, days: int) -> None:
        try:
            certificate = x509.load_pem_x509_certificate(pair.certificate)
            key = serialization.load_pem_private_key(pair.key, None)
        except (ValueError, TypeError):
            raise ValueError("its certificate or key is damaged, or the key has a password") from None
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
            raise ValueError("its certificate and key are not a pair that `raftkv cert init` has made")
        now, end = datetime.now(UTC), certificate.not_valid_after_utc
        if end <= now:
            raise ValueError(f"it expired on {end:%Y-%m-%d}; see docs/tls.md#replace-the-cas")
        self.pem = certificate.public_bytes(serialization.Encoding.PEM)
        self.issues_until = min(end, now + timedelta(days=days))
        self.is_shortened = self.issues_until == end
        self._name, self._key = certificate.subject, key

    def issue(self, unit: str, *, common_name: str = "", hosts: Sequence[str] = ()) -> Pair:
        """Makes a key and its certificate. Without `hosts`, no server can use it."""
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _builder(_subject(unit, common_name), key, self.issues_until, is_ca=False).issuer_name(self._name)
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if hosts:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
            names = x509.SubjectAlternativeName([_alternative_name(host) for host in dict.fromkeys(hosts)])
            builder = builder.add_extension(names, critical=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return _pair(builder.add_extension(issuer, critical=False).sign(self._key, hashes.SHA256()), key)


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, end: datetime, *, is_ca: bool
) -> x509.CertificateBuilder:
    # Python verifies strictly: it needs the key usage and the key identifiers.
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - BACKDATED)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(unit: str, common_name: str) -> x509.Name:
    parts = {
        NameOID.ORGANIZATION_NAME: "raftkv",
        NameOID.ORGANIZATIONAL_UNIT_NAME: unit,
        NameOID.COMMON_NAME: common_name,
    }
    return x509.Name([x509.NameAttribute(kind, text) for kind, text in parts.items() if text])


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> Pair:
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return Pair(certificate.public_bytes(pem), private)
