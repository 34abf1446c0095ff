"""The engine of a blocking client on an etcd cluster: `raftkv.Client("etcd://...")` has one."""

from typing import Sequence

from raftkv.client.etcd.threads_dispatcher import EtcdDispatcher
from raftkv.client.etcd.threads_watch import EtcdWatch
from raftkv.client.etcd.url import EtcdTarget
from raftkv.client.options import Options
from raftkv.client.sansio.watch_state import WatchState
from raftkv.client.threads.engine import BaseEngine
from raftkv.client.threads.lease_keepalive import LeaseRenewer


class EtcdEngine(BaseEngine[EtcdDispatcher]):
    """Calls, watches and renewals share one dispatcher, because gRPC multiplexes them."""

    def __init__(self, target: EtcdTarget, options: Options) -> None:
        dispatcher = EtcdDispatcher(target, options)
        super().__init__(dispatcher.cluster_view, options, dispatcher)

    def hash(self, password: str) -> str:
        """etcd hashes passwords itself."""
        return password

    def close(self, idle_leases: Sequence[int]) -> None:
        self._close_renewer(idle_leases)  # first, because it revokes its leases through the dispatcher
        super().close(())

    def _new_watch(self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None) -> EtcdWatch:
        return EtcdWatch(self._dispatcher, state, timeout_s, reconnect_timeout_s, self._forget_watch)

    def _new_renewer(self) -> LeaseRenewer:
        return LeaseRenewer(self._dispatcher, self.options.timeout_s)
