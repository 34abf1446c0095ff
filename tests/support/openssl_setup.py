"""The certificates and TLS settings that the manual of 0.6 prescribed. Clusters that have them must keep working."""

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
RENEW = """\
install -m 0640 -g raftkv n1-key.pem /etc/raftkv/key.new && install -m 0644 n1.pem /etc/raftkv/cert.new
mv /etc/raftkv/key.new /etc/raftkv/key.pem && mv /etc/raftkv/cert.new /etc/raftkv/cert.pem
"""
COMPOSE_OVERRIDE = """\
# docker-compose.override.yml, the same for n2 and n3
services:
  n1:
    volumes: ["./tls/n1:/etc/raftkv/tls:ro"]
    environment: &tls
      RAFTKV_CERT_FILE: /etc/raftkv/tls/cert.pem
      RAFTKV_KEY_FILE: /etc/raftkv/tls/key.pem
      RAFTKV_TRUSTED_CA_FILE: /etc/raftkv/tls/ca.pem
      RAFTKV_CLIENT_CERT_AUTH: "true"
      RAFTKV_PEER_CERT_FILE: /etc/raftkv/tls/peer-cert.pem
      RAFTKV_PEER_KEY_FILE: /etc/raftkv/tls/peer-key.pem
      RAFTKV_PEER_TRUSTED_CA_FILE: /etc/raftkv/tls/peer-ca.pem
      RAFTKV_PEER_CLIENT_CERT_AUTH: "true"
      # For the health check, and for `docker compose exec n1 raftkv ...`
      RAFTKV_CACERT: /etc/raftkv/tls/ca.pem
      RAFTKV_CERT: /etc/raftkv/tls/cert.pem
      RAFTKV_KEY: /etc/raftkv/tls/key.pem
"""
