"""The engine of a blocking client on an etcd cluster, as created by `raftkv.Client("etcd://...")`."""

from functools import partial

from raftkv.client.etcd.threads_dispatcher import EtcdDispatcher
from raftkv.client.etcd.threads_watch import EtcdWatch
from raftkv.client.etcd.url import EtcdTarget
from raftkv.client.options import Options
from raftkv.client.sansio.watch_state import WatchState
from raftkv.client.threads.engine import BaseEngine
from raftkv.client.threads.lease_keepalive import LeaseRenewer, Owner


class EtcdEngine(BaseEngine[EtcdDispatcher]):
    """An engine whose calls and watches share one dispatcher, because gRPC multiplexes them."""

    def __init__(self, target: EtcdTarget, options: Options) -> None:
        dispatcher = EtcdDispatcher(target, options)
        super().__init__(dispatcher.cluster_view, options, dispatcher)
        self._target = target

    def hash(self, password: str) -> str:
        """Return the password unchanged: etcd hashes passwords itself."""
        return password

    def _new_watch(self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None) -> EtcdWatch:
        return EtcdWatch(self._dispatcher, state, timeout_s, reconnect_timeout_s, self._forget_watch)

    def _new_renewer(self) -> LeaseRenewer:
        new_dispatcher = partial(EtcdDispatcher, self._target, self.options._replace(session=False))
        return LeaseRenewer(Owner(self), self.options, new_dispatcher)
