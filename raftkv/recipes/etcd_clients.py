"""The asyncio client on an etcd cluster: `raftkv.connect("etcd://...")` makes one.

It has the verbs and recipes of the other clients; raftkv.etcdclient carries its commands. `AsyncClient.__new__` imports this module only for such
endpoints, because it needs gRPC. etcd_clients_blocking.py is the same for threads.
"""

from typing import Any, cast

from raftkv.client.options import Target
from raftkv.etcdclient.dispatch import EtcdDispatcher
from raftkv.etcdclient.url import parse
from raftkv.etcdclient.watch import EtcdWatches
from raftkv.recipes.clients import AsyncClient


class AsyncEtcdClient(AsyncClient):
    __doc__ = AsyncClient.__doc__

    def _reach(self, target: Target) -> Target:
        self._target = parse(target.endpoints, target.tls, target.cluster_name)
        return target._replace(endpoints=self._target.addresses, tls=None)

    async def _hash(self, password: str) -> str:
        """etcd hashes passwords itself."""
        return password

    def _new_dispatcher(self) -> Any:
        return EtcdDispatcher(self._target, self._options)

    def _new_second_dispatcher(self) -> Any:
        return self._bind()  # gRPC multiplexes

    def _new_blocking_dispatcher(self) -> Any:
        from raftkv.etcdclient.dispatch_blocking import BlockingEtcdDispatcher

        return BlockingEtcdDispatcher(self._target, self._options)

    def _new_watches(self) -> Any:
        return EtcdWatches(cast(Any, self._bind()))
