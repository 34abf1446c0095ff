"""The certificates and TLS settings of an operator who uses openssl instead of `raftkv cert`."""

AUTHORITY = r"""
openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -subj "/CN=raftkv CA" -keyout ca-key.pem -out ca.pem \
  -addext keyUsage=critical,keyCertSign,cRLSign
"""
ISSUE = r"""
for n in n1 n2 n3; do
  openssl req -newkey rsa:2048 -nodes -subj "/CN=$n" -keyout $n-key.pem -out $n.csr
  openssl x509 -req -days 365 -in $n.csr -CA ca.pem -CAkey ca-key.pem -CAcreateserial -out $n.pem \
    -extfile <(printf "subjectAltName=DNS:$n,DNS:localhost,IP:127.0.0.1")
done
"""


def variables_for(folder):
    """The variables of a member whose files are in this folder."""
    variables = {"RAFTKV_CLIENT_CERT_AUTH": "true", "RAFTKV_PEER_CLIENT_CERT_AUTH": "true"}
    for setting, of_client, file in (("CERT", "CERT", "cert"), ("KEY", "KEY", "key"), ("TRUSTED_CA", "CACERT", "ca")):
        variables[f"RAFTKV_{setting}_FILE"] = variables[f"RAFTKV_{of_client}"] = str(folder / f"{file}.pem")
        variables[f"RAFTKV_PEER_{setting}_FILE"] = str(folder / f"peer-{file}.pem")
    return variables
