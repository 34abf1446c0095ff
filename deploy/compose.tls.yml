# TLS on both ports for docker-compose.yml. Copy this file beside that one, as docker-compose.override.yml.
# The folders come from `raftkv cert init n1 n2 n3`; docs/tls.md has the steps.

x-tls: &tls
  # With the file named, a member whose folder is missing exits instead of starting without TLS.
  RAFTKV_CONFIG: /etc/raftkv/raftkv.toml
  # These are for the health check and for `docker compose exec n1 raftkv ...`. The certificate names no user.
  RAFTKV_CACERT: /etc/raftkv/ca.pem
  RAFTKV_CERT: /etc/raftkv/cert.pem
  RAFTKV_KEY: /etc/raftkv/key.pem

# Each member mounts a folder, because a mount of a single file would not show a renewal.
services:
  n1:
    environment: *tls
    volumes: ["./tls/members/n1:/etc/raftkv:ro"]
  n2:
    environment: *tls
    volumes: ["./tls/members/n2:/etc/raftkv:ro"]
  n3:
    environment: *tls
    volumes: ["./tls/members/n3:/etc/raftkv:ro"]
