"""The blocking client on an etcd cluster: `raftkv.Client("etcd://...")` is one. See etcd_clients.py."""

from typing import Any, cast

from raftkv.client.options import Target
from raftkv.client.watch_state import WatchState
from raftkv.etcdclient.dispatch_blocking import BlockingEtcdDispatcher
from raftkv.etcdclient.url import parse
from raftkv.etcdclient.watch_blocking import EtcdWatch
from raftkv.recipes.clients_blocking import Client


class EtcdClient(Client):
    __doc__ = Client.__doc__

    def _reach(self, target: Target) -> Target:
        self._target = parse(target.endpoints, target.tls, target.cluster_name)
        return target._replace(endpoints=self._target.addresses, tls=None)

    def close(self) -> None:
        """As the client's method."""
        self._close_renewer()  # first: it revokes its leases through the same connection
        super().close()

    def _hash(self, password: str) -> str:
        """etcd hashes passwords itself."""
        return password

    def _new_dispatcher(self, connections_max: int) -> Any:
        return BlockingEtcdDispatcher(self._target, self._options)

    def _new_second_dispatcher(self, connections_max: int) -> Any:
        return self._dispatcher  # gRPC multiplexes

    def _new_watch(self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None) -> Any:
        return EtcdWatch(cast(Any, self._dispatcher), state, timeout_s, reconnect_timeout_s, self._forget_watch)
