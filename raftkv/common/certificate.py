"""Reads the expiry time and the common name of certificates.

The ssl module reports them only for the peer of a connection, not for own certificates.

Only certificates that OpenSSL has loaded are passed in. If one cannot be parsed here, it is still used.
"""

import re
import ssl
from datetime import UTC, datetime
from typing import Final

_SEQUENCE: Final = 0x30
_VERSION: Final = 0xA0
_COMMON_NAME: Final = bytes.fromhex("0603550403")  # the object identifier 2.5.4.3, with tag and length
_BMP_STRING: Final = 0x1E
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
