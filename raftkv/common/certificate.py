"""Reads the expiry time, the common name and the issuer of certificates.

The ssl module reports them only for the peer of a connection, not for own certificates.

Only certificates that OpenSSL has loaded are passed in. If one cannot be parsed here, it is still used.
"""

import re
import ssl
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final, NamedTuple

_REPORTED_CAS_MAX: Final = 32  # The bundle of a system would make every status large.
_SEQUENCE: Final = 0x30
_VERSION: Final = 0xA0
_COMMON_NAME: Final = bytes.fromhex("0603550403")  # the object identifier 2.5.4.3, with tag and length
_BMP_STRING: Final = 0x1E
_EXTENSIONS: Final = 0xA3
_SUBJECT_KEY_ID: Final = bytes.fromhex("0603551d0e")  # 2.5.29.14
_AUTHORITY_KEY_ID: Final = bytes.fromhex("0603551d23")  # 2.5.29.35
_KEY_ID: Final = 0x80  # the field keyIdentifier of an authority key identifier
# UTCTime and GeneralizedTime (RFC 5280, 4.1.2.5).
_TIME_FORMATS: Final = {0x17: ("%y%m%d%H%M%SZ", 13), 0x18: ("%Y%m%d%H%M%SZ", 15)}
_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)


def not_after(pem: str) -> float | None:
    """The earliest expiry of the certificates in a PEM text, in seconds since 1970; None if none can be parsed."""
    try:
        ends = [_not_after(ssl.PEM_cert_to_DER_cert(found)) for found in _CERTIFICATE.findall(pem)]
    except (ValueError, IndexError):
        return None
    return min(ends, default=None)


def common_name(pem: str) -> str:
    """The last common name in the subject of the first certificate in a PEM text; "" if there is none."""
    name = ""
    try:
        der = ssl.PEM_cert_to_DER_cert(_CERTIFICATE.findall(pem)[0])
        at, end = _bounds(der, _bounds(der, _validity(der))[1])
        while at < end:  # the subject is a sequence of sets of (identifier, value)
            pair, at = _bounds(der, at)
            while pair < at:
                start, pair = _bounds(der, pair)
                if der.startswith(_COMMON_NAME, start):
                    value = start + len(_COMMON_NAME)
                    name = der[slice(*_bounds(der, value))].decode(
                        "utf-16-be" if der[value] == _BMP_STRING else "utf-8"
                    )
    except (ValueError, IndexError):
        return ""
    return name


def issuers_in(pem: str) -> str:
    """The certificates of a chain without the first one, as PEM."""
    return "\n".join(_CERTIFICATE.findall(pem)[1:])


class Certificate(NamedTuple):
    """The fields that link a certificate to its issuer, in DER. A key identifier is empty if there is none."""

    subject: bytes
    public_key: bytes
    key_id: bytes
    issuer: bytes
    issuer_key_id: bytes


class Trust(NamedTuple):
    """The certificates of a port: those of its CA file, and those that it shows, which can include intermediate CAs."""

    trusted: frozenset[Certificate]
    shown: frozenset[Certificate]


def certificates_in(pem: str) -> frozenset[Certificate]:
    """The certificates of a PEM text, without those that cannot be parsed."""
    found = set()
    for text in _CERTIFICATE.findall(pem):
        with suppress(ValueError, IndexError):
            found.add(_certificate(ssl.PEM_cert_to_DER_cert(text)))
    return frozenset(found)


def key_ids(cert_pem: str, ca_pem: str) -> tuple[list[str], list[str]] | None:
    """The key identifiers of a port's CAs, and those of its chain, in hexadecimal. None if some are unknown.

    A port refuses a chain that shares no identifier with its CAs. Names would not prove that, because OpenSSL accepts
    several spellings of a name.
    """
    try:
        chain, trusted = (
            [_certificate(ssl.PEM_cert_to_DER_cert(text)) for text in _CERTIFICATE.findall(pem)]
            for pem in (cert_pem, ca_pem)
        )
    except (ValueError, IndexError):
        return None
    # OpenSSL also reads blocks with other labels, such as TRUSTED CERTIFICATE.
    has_all = (cert_pem + ca_pem).count("CERTIFICATE-----") == 2 * len(chain + trusted)
    if not (has_all and chain and 0 < len(trusted) <= _REPORTED_CAS_MAX and all(ca.key_id for ca in trusted)):
        return None
    for each in chain:  # The list grows, because OpenSSL completes the chain that it shows from the CA file.
        if not each.issuer_key_id and each.issuer != each.subject:
            return None
        chain.extend([ca for ca in trusted if ca.key_id == each.issuer_key_id and ca not in chain])
    of_chain = {key_id.hex() for each in chain for key_id in (each.key_id, each.issuer_key_id) if key_id}
    return sorted({ca.key_id.hex() for ca in trusted}), sorted(of_chain)


def have_common_ca(first: Trust, second: Trust) -> bool:
    """Whether both ports accept the certificates of some CA.

    A port accepts a CA that its CA file has, and every CA below that one. Two intermediate CAs of one root are
    separate, unless a CA file has the root. An intermediate CA that is in none of the files cannot link two others.
    """
    by_subject: dict[bytes, list[Certificate]] = {}
    for certificate in first.trusted | first.shown | second.trusted | second.shown:
        by_subject.setdefault(certificate.subject, []).append(certificate)

    def is_below(lower: Trust, upper: Trust) -> bool:
        # A CA is its name and its key: its certificate may have been renewed, or signed by a second root.
        reached = {(each.subject, each.public_key) for each in lower.trusted}
        unvisited = list(reached)
        while unvisited:
            subject, public_key = unvisited.pop()
            issuers = {
                (issuer.subject, issuer.public_key)
                for each in by_subject[subject]
                if each.public_key == public_key
                for issuer in by_subject.get(each.issuer, ())
                if _is_issued_by(each, issuer)
            }
            unvisited += issuers - reached
            reached |= issuers
        return any((each.subject, each.public_key) in reached for each in upper.trusted)

    return is_below(first, second) or is_below(second, first)


def _is_issued_by(certificate: Certificate, issuer: Certificate) -> bool:
    """`issuer` has the name of the certificate's issuer. But two CAs that were made alike have the same name."""
    if certificate.issuer_key_id and issuer.key_id:
        return certificate.issuer_key_id == issuer.key_id
    return certificate.issuer != certificate.subject  # Otherwise it is a root.


def _certificate(der: bytes) -> Certificate:
    fields = _parts(_parts(der)[0])
    _, _, issuer, _, subject, public_key, *optional = fields[1:] if fields[0][0] == _VERSION else fields
    extensions = [_parts(each) for field in optional if field[0] == _EXTENSIONS for each in _parts(_parts(field)[0])]
    values = {extension[0]: _content(extension[-1]) for extension in extensions}
    key_id = _content(values[_SUBJECT_KEY_ID]) if _SUBJECT_KEY_ID in values else b""
    authority = _parts(values[_AUTHORITY_KEY_ID]) if _AUTHORITY_KEY_ID in values else []
    issuer_key_id = next((_content(part) for part in authority if part[0] == _KEY_ID), b"")
    return Certificate(subject, public_key, key_id, issuer, issuer_key_id)


def _content(element: bytes) -> bytes:
    return element[slice(*_bounds(element, 0))]


def _parts(element: bytes) -> list[bytes]:
    """The elements within a constructed element, each with its tag and length."""
    parts = []
    at, end = _bounds(element, 0)
    while at < end:
        start, at = at, _bounds(element, at)[1]
        parts.append(element[start:at])
    return parts


def _validity(der: bytes) -> int:
    """The offset of the field validity:

    Certificate { tbsCertificate { [0] version, serialNumber, signature, issuer, validity { notBefore, notAfter },
    subject ... } }
    """
    at = _enter(der, _enter(der, 0))
    if der[at] == _VERSION:
        at = _bounds(der, at)[1]
    for _ in ("serialNumber", "signature", "issuer"):
        at = _bounds(der, at)[1]
    return at


def _not_after(der: bytes) -> float:
    at = _bounds(der, _enter(der, _validity(der)))[1]  # behind notBefore
    start, end = _bounds(der, at)
    form, length = _TIME_FORMATS.get(der[at], ("", 0))
    text = der[start:end].decode("ascii")
    if len(text) != length:
        raise ValueError("notAfter is not a valid time")
    moment = datetime.strptime(text, form).replace(tzinfo=UTC)
    if moment.year >= 2050 and length == 13:
        moment = moment.replace(year=moment.year - 100)  # two digits are 1950 to 2049
    return moment.timestamp()


def _enter(der: bytes, at: int) -> int:
    """Start of the content of the sequence at this offset."""
    if der[at] != _SEQUENCE:
        raise ValueError("expected a sequence")
    return _bounds(der, at)[0]


def _bounds(der: bytes, at: int) -> tuple[int, int]:
    """Start and end of the content of the element at this offset."""
    length, start = der[at + 1], at + 2
    if length & 0x80:
        count = length & 0x7F
        length, start = int.from_bytes(der[start : start + count]), start + count
    if start + length > len(der):
        raise ValueError("the certificate is truncated")
    return start, start + length
