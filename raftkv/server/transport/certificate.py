"""Reads the expiry time of certificates.

The ssl module reports it only for the peer of a connection, not for own certificates.

Only certificates that OpenSSL has loaded are passed in. If one cannot be parsed here, it is still used.
"""

import re
import ssl
from datetime import UTC, datetime
from typing import Final

_SEQUENCE: Final = 0x30
_VERSION: Final = 0xA0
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


def _not_after(der: bytes) -> float:
    """The field notAfter of a certificate:

    Certificate { tbsCertificate { [0] version, serialNumber, signature, issuer, validity { notBefore, notAfter } ... }
    }
    """
    at = _enter(der, _enter(der, 0))
    if der[at] == _VERSION:
        at = _bounds(der, at)[1]
    for _ in ("serialNumber", "signature", "issuer"):
        at = _bounds(der, at)[1]
    at = _bounds(der, _enter(der, at))[1]  # behind notBefore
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
