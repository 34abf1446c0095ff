"""The replicated state that apply reads and changes, with the context of the entry that is being applied."""

from typing import Any

from raftkv.common.units import Index, Milliseconds, Term
from raftkv.server.store.answer_size import EntryAnswers
from raftkv.server.store.auth.access import Access
from raftkv.server.store.auth.pool_rights import PoolRights
from raftkv.server.store.auth.tenants import user_and_tenant
from raftkv.server.store.auth.users import Auth
from raftkv.server.store.members import Cluster
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.pools.pools import Pools
from raftkv.server.store.quotas import QuotaUse
from raftkv.server.store.sessions import Sessions
from raftkv.wire.commands import Command
from raftkv.wire.validate import plain_value_bytes_max


class State:
    """Everything that is replicated.

    `mvcc.events` collects the current entry's changes to keys, and `effects` its other changes in serialized form. The
    store's checksum covers both.

    `index` and `term` are those of the entry that is being applied. New lease ids are derived from these two, and
    `ids_drawn` counts the ids derived so far. While `auth_enabled` is set, `access` checks every command of a client.
    """

    __slots__ = (
        "access",
        "answers",
        "auth",
        "auth_enabled",
        "auth_revision",
        "clock_ms",
        "cluster",
        "cluster_changed",
        "effects",
        "fast_value_bytes_max",
        "ids_drawn",
        "index",
        "key_bytes_max",
        "mvcc",
        "pools",
        "quota_use",
        "sessions",
        "term",
        "user",
    )

    def __init__(
        self, mvcc: Mvcc, sessions: Sessions, cluster: Cluster, auth: Auth, pools: Pools, clock_ms: Milliseconds
    ) -> None:
        self.mvcc = mvcc
        self.sessions = sessions
        self.cluster = cluster
        self.auth = auth
        self.pools = pools
        self.access = Access(auth, mvcc.leases, PoolRights(pools, cluster))
        self.quota_use = QuotaUse(auth, mvcc, pools.counts.tally)
        self.auth_enabled = auth.enabled
        self.user: Any = None  # The user who sent the writes that are being applied.
        self.auth_revision: Any = 0
        self.clock_ms = clock_ms
        self.index: Index = 0
        self.term: Term = 0
        self.ids_drawn = 0
        self.answers = EntryAnswers()
        self.effects: list[bytes] = []
        self.cluster_changed = False
        self.key_bytes_max = self.fast_value_bytes_max = 0
        self._adopt_settings()

    def user_and_tenant(self, command: Command) -> tuple[str, str]:
        """The owner and the tenant of the pool request that is being applied. Raises PermissionDenied."""
        return user_and_tenant(self, command)

    def change_cluster(self) -> None:
        """Call this after changing the cluster record (members, settings and so on).

        The record is then written by the next commit and added to the store's checksum, and its settings take effect.
        """
        self.cluster_changed = True
        self.effects.append(self.cluster.pack())
        self._adopt_settings()

    def upgrade_format(self, store_format: int) -> None:
        """Raise the store's format version to at least `store_format` (wire/versions.py).

        A command that needs the format calls this once all its checks have passed.
        """
        if self.cluster.format < store_format:
            self.cluster.format = store_format
            self.change_cluster()

    def _adopt_settings(self) -> None:
        settings = self.cluster.settings
        self.key_bytes_max = settings.key_bytes_max
        self.fast_value_bytes_max = plain_value_bytes_max(settings)
        self.mvcc.leases.keys_max = settings.lease_keys_max
