"""The blocking twin of clients.py, generated from it by `make blocking-client`: do not edit."""

from typing import TYPE_CHECKING, Any, Mapping, Self

from raftkv.client.options import DEFAULT_ENDPOINTS, import_for_etcd, speaks_etcd
from raftkv.client.pickling import Remade, check_login
from raftkv.client.requests import Bytes, LiveLease
from raftkv.recipes.starting_blocking import Client as PlainClient

if TYPE_CHECKING:
    from raftkv.recipes.barrier import Barrier, DoubleBarrier
    from raftkv.recipes.counter import Counter
    from raftkv.recipes.election import Election
    from raftkv.recipes.group import Group
    from raftkv.recipes.jobs_blocking import Jobs
    from raftkv.recipes.lock import Lock
    from raftkv.recipes.pool_blocking import Pool
    from raftkv.recipes.queue import Queue
    from raftkv.recipes.rendezvous_blocking import Store
    from raftkv.recipes.semaphore import Semaphore


class Client(Remade, PlainClient):
    __doc__ = PlainClient.__doc__

    if not TYPE_CHECKING:  # type checkers and editors show the arguments of __init__

        def __new__(cls, *args: Any, **options: Any) -> Self:
            """Returns a client for an etcd cluster if the endpoints are etcd://. Raises MissingExtra."""
            endpoints = args[0] if args else options.get("endpoints", DEFAULT_ENDPOINTS)
            if cls is Client and speaks_etcd(endpoints):
                cls = import_for_etcd("raftkv.recipes.etcd_clients_blocking").EtcdClient
            return super().__new__(cls, *args, **options)

        __new__.__wrapped__ = PlainClient.__init__  # what help() and signature() show

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {','.join(self.endpoints)}>"

    def __reduce__(self) -> Any:
        """As an equal new client. Raises InvalidRequest if it has a password, unless it is passed to a new process."""
        check_login(self._made_with[1])
        return super().__reduce__()

    def lock(
        self,
        name: Bytes,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        lease: LiveLease | None = None,
        shared: bool = False,
        reentrant: bool = False,
        owner: Bytes = b"",
    ) -> "Lock":
        """A fair lock for all clients that use this name: `with kv.lock("merge") as lock:`; see docs/recipes.md.

        `ttl`: seconds until it is released if its holder fails. `timeout`: seconds for which `with` and
        `acquire()` wait for it (None: no limit). `lease`: a kept lease to use instead of a new one. `shared`: a
        reader's lock. `reentrant`: the same thread or task can acquire it again. `owner`: a text that other clients
        see (default: HOST:PID). Raises InvalidRequest.
        """
        from raftkv.recipes.lock import Lock

        return Lock(self, name, ttl=ttl, timeout=timeout, lease=lease, shared=shared, reentrant=reentrant, owner=owner)

    def semaphore(
        self,
        name: Bytes,
        capacity: int,
        *,
        weight: int = 1,
        priority: int = 0,
        ttl: float = 10.0,
        timeout: float | None = None,
        lease: LiveLease | None = None,
        owner: str = "",
    ) -> "Semaphore":
        """A share of a semaphore: `with kv.semaphore("gpu", 8, weight=2):`; see docs/recipes.md.

        The highest `priority` is next, then the oldest waiter. A smaller request cannot overtake the first one in the queue. Other arguments are those
        of `lock`. Raises InvalidRequest.
        """
        from raftkv.recipes.semaphore import Semaphore

        return Semaphore(
            self,
            name,
            capacity,
            weight=weight,
            priority=priority,
            ttl=ttl,
            timeout=timeout,
            lease=lease,
            owner=owner,
        )

    def election(self, name: Bytes, *, ttl: float = 10.0, lease: LiveLease | None = None) -> "Election":
        """Elects a leader among clients: `campaign`, `proclaim`, `observe`, `resign`; see docs/recipes.md. The arguments are those of `lock`."""
        from raftkv.recipes.election import Election

        return Election(self, name, ttl=ttl, lease=lease)

    def barrier(self, name: Bytes) -> "Barrier":
        """A barrier that clients close and open, and at which others wait while it is closed; see docs/recipes.md."""
        from raftkv.recipes.barrier import Barrier

        return Barrier(self, name)

    def double_barrier(
        self,
        name: Bytes,
        count: int,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        lease: LiveLease | None = None,
    ) -> "DoubleBarrier":
        """A double barrier: `count` participants enter together, and leave together; see docs/recipes.md."""
        from raftkv.recipes.barrier import DoubleBarrier

        return DoubleBarrier(self, name, count, ttl=ttl, timeout=timeout, lease=lease)

    def queue(self, name: Bytes, *, ttl: float = 10.0, lease: LiveLease | None = None, attempts: int = 0) -> "Queue":
        """A durable queue of items for workers, first in, first out or by priority; see docs/recipes.md.

        `attempts`: an item that was claimed so often without success is put aside (0: never).
        """
        from raftkv.recipes.queue import Queue

        return Queue(self, name, ttl=ttl, lease=lease, attempts=attempts)

    def counter(self, name: Bytes) -> "Counter":
        """A number that many clients can change at the same time; see docs/recipes.md."""
        from raftkv.recipes.counter import Counter

        return Counter(self, name)

    def group(self, name: Bytes, *, ttl: float = 10.0, lease: LiveLease | None = None) -> "Group":
        """A group of processes and its current members: `join`, `members`, `changes`; see docs/recipes.md."""
        from raftkv.recipes.group import Group

        return Group(self, name, ttl=ttl, lease=lease)

    def pool(self, name: str) -> "Pool":
        """A pool of resources, such as machines, memory or licences, that the cluster schedules by weight; see docs/recipes.md. Raises InvalidRequest."""
        from raftkv.recipes.pool_blocking import Pool

        return Pool(self, name)

    def jobs(
        self,
        name: Bytes,
        *,
        ttl: float = 10.0,
        lease: LiveLease | None = None,
        worker: str = "",
        resources: Mapping[str, object] | None = None,
    ) -> "Jobs":
        """Jobs with their workers, states and results; see docs/recipes.md.

        `worker`: the name of this process in the history of jobs. `resources`: what it has, for jobs that ask for it.
        """
        from raftkv.recipes.jobs_blocking import Jobs

        return Jobs(self, name, ttl=ttl, lease=lease, worker=worker, resources=resources)

    def rendezvous(self, run_id: str, round_: int = 0, *, ttl: float = 30.0, timeout: float = 300.0) -> "Store":
        """The store in which the ranks of one round of a run find each other, with the semantics of TCPStore; see docs/recipes.md.

        It ends `ttl` seconds after its last participant has stopped. `timeout`: the default timeout of its calls in seconds. Raises InvalidRequest.
        """
        from raftkv.recipes.rendezvous_blocking import Store

        return Store._open(self, run_id, round_, ttl, timeout)
