"""Servers that require TLS and client certificates."""

from pathlib import Path
from typing import Any, Iterator, NamedTuple

import pytest

from tests.etcd_clients.etcdctl import Etcdctl
from tests.etcd_clients.servers import Servers, make_guarded
from tests.support.waiting import wait_until

trustme = pytest.importorskip("trustme", reason="trustme is not installed: make setup")


class Guarded(NamedTuple):
    """A member, and the files of a client of it that is called ann."""

    servers: Servers
    ca: str
    certificate: str
    key: str

    @property
    def flags(self) -> tuple[str, ...]:
        return (f"--cacert={self.ca}", f"--cert={self.certificate}", f"--key={self.key}")


@pytest.fixture
def guarded(kind: str, tmp_path: Path) -> Iterator[Guarded]:
    authority = trustme.CA()

    def write(name: str, blob: Any) -> str:
        blob.write_to_path(str(tmp_path / name))
        return str(tmp_path / name)

    own = authority.issue_cert("127.0.0.1", "localhost")
    client = authority.issue_cert("ann@example.com", common_name="ann")
    ca = write("ca.pem", authority.cert_pem)
    files = {
        "cert_file": write("own.pem", own.cert_chain_pems[0]),
        "key_file": write("own-key.pem", own.private_key_pem),
        "trusted_ca_file": ca,
    }
    pair = write("ann.pem", client.cert_chain_pems[0]), write("ann-key.pem", client.private_key_pem)
    with make_guarded(kind, files) as servers:
        made = Guarded(servers, ca, *pair)
        servers.nodes[0].start()
        ctl = Etcdctl(servers.endpoints, *made.flags)
        said = lambda: ctl.run("endpoint", "health").stderr[-300:]  # noqa: E731
        wait_until(lambda: ctl.run("endpoint", "health").returncode == 0, "a healthy member", deadline_s=40, seen=said)
        yield made
