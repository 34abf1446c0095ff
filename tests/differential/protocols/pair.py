"""The two servers that are compared, one member each."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from tests.etcd_clients.servers import ETCD, Servers, make_servers, servers_under_test
from tests.support.etcd import EtcdCluster


class Both(NamedTuple):
    real: Servers
    ours: Servers


@contextmanager
def both_servers() -> Iterator[Both]:
    """Both servers, started. Logins are made cheap, because stories of users have many of them."""
    with (
        EtcdCluster(size=1, flags={"bcrypt-cost": "4"}) as real,
        make_servers(servers_under_test()[0]) as ours,
    ):
        if ours.kind != ETCD:
            for node in ours.nodes:
                node.environment["RAFTKV_LIMITS_LOGIN_REFUSAL_MS"] = "1"
                node.environment["RAFTKV_CORS"] = "*"  # etcd's default
        real.start()
        ours.start()
        yield Both(real, ours)
