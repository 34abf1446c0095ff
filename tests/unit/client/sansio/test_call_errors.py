"""The errors for a connection that has failed. tests/unit/wire/test_causes.py checks their causes."""

import ssl

import pytest

from raftkv.client.sansio.call_errors import connect_error


@pytest.mark.parametrize(
    "error",
    [
        ssl.SSLEOFError(8, "EOF occurred in violation of protocol (_ssl.c:1006)"),
        ssl.SSLZeroReturnError(6, "TLS/SSL connection has been closed (EOF) (_ssl.c:992)"),
        ssl.SSLError(1, "[SSL: UNEXPECTED_EOF_WHILE_READING] unexpected eof while reading (_ssl.c:992)"),
    ],
)
def test_a_closed_handshake_has_one_message_with_every_openssl(error):
    assert connect_error(error).message == "no TLS: connection closed during the handshake"


@pytest.mark.parametrize("alert", ["tlsv1 alert unknown ca", "sslv3 alert certificate expired"])
def test_a_refused_client_certificate_is_not_taken_for_a_lack_of_tls(alert):
    error = connect_error(ssl.SSLError(1, f"[SSL: ALERT] {alert} (_ssl.c:1006)"))
    assert error.message == f"the member refuses this client's certificate: {alert}"
