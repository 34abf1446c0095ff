"""The engine of an asyncio client on an etcd cluster, as created by `raftkv.connect("etcd://...")`."""

from functools import partial

from raftkv.client.aio.engine import AsyncBaseEngine
from raftkv.client.aio.lease_keepalive import AsyncLeaseRenewer
from raftkv.client.etcd.aio_dispatcher import AsyncEtcdDispatcher
from raftkv.client.etcd.aio_watch import EtcdWatches
from raftkv.client.etcd.threads_dispatcher import EtcdDispatcher
from raftkv.client.etcd.url import EtcdTarget
from raftkv.client.options import Options


class AsyncEtcdEngine(AsyncBaseEngine[AsyncEtcdDispatcher]):
    """An engine whose calls and watches share one dispatcher, because gRPC multiplexes them."""

    def __init__(self, target: EtcdTarget, options: Options) -> None:
        super().__init__(target.addresses, options)
        self._target = target

    async def hash(self, password: str) -> str:
        """Return the password unchanged: etcd hashes passwords itself."""
        return password

    def _new_dispatcher(self) -> AsyncEtcdDispatcher:
        dispatcher = AsyncEtcdDispatcher(self._target, self.options)
        dispatcher.cluster_view = self.cluster_view
        return dispatcher

    def _new_watches(self, dispatcher: AsyncEtcdDispatcher) -> EtcdWatches:
        return EtcdWatches(dispatcher)

    def _new_renewer(self, dispatcher: AsyncEtcdDispatcher) -> AsyncLeaseRenewer:
        new_dispatcher = partial(EtcdDispatcher, self._target, self.options._replace(session=False))
        return AsyncLeaseRenewer(self, dispatcher, self.options, new_dispatcher)
