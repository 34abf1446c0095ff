"""A machine that runs as many jobs of its queues as fit, each job on its own devices.

The machine goes through the offers of all its queues in order of precedence, and starts each job for which it has
room. An offer that does not fit, or whose job still needs a grant, reserves its amounts against later offers.
"""

import asyncio
import math
import socket
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Awaitable, Callable, Collection, Final, Mapping, NamedTuple, Sequence

from raftkv.client.process.clock import monotonic
from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.adapter import LeaseHandle, runtime_of
from raftkv.client.recipes.base.holding import enter_lease
from raftkv.client.recipes.base.idle_workers import IDLE_S, UPKEEP_S
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import PAUSE_S, through_outages, while_valid
from raftkv.client.recipes.base.paging import page, read
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.recipes.pool import AsyncPool
from raftkv.client.results import KeyValue
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.txn import Get, Operation, Put
from raftkv.errors import ClientClosed, ClusterMismatch, InvalidRequest, LeaseNotFound, LockLost, NoSpace, RaftKVError
from raftkv.jobs.fleet.loops import keep_trying, noting_full, side_by_side, wait_for_event
from raftkv.jobs.fleet.placer import serve_as_placer
from raftkv.jobs.fleet.starting import Interruption, Start, Started
from raftkv.jobs.jobs import AsyncJobs
from raftkv.jobs.model.job import machine_of, quoted_queues
from raftkv.jobs.model.resources import checked_resources
from raftkv.jobs.placement.amounts import CPU, GPU, Amounts, fits, numbers_of, without
from raftkv.jobs.placement.records import (
    MachineRecord,
    Offer,
    pack,
    read_machines,
    unpack_offer,
)
from raftkv.jobs.placement.request_leases import withdraw_unused_requests
from raftkv.jobs.storage.keys import QUEUED_TABLE, FleetKeys
from raftkv.jobs.storage.leases import remaining_s

__all__ = ["Interruption", "Machine", "Started"]

TTL_S: Final = 300.0
PRESENCE_S: Final = 10.0
OFFER_S_MAX: Final = 2 * PRESENCE_S
"""While jobs are queued, a shorter idle timeout is extended to this, because a new placer may have to be elected."""
QUEUES_MAX: Final = 32
"""The most queues of one machine. It is limited because the records for all queues are written in one transaction."""
GATHER_S: Final = 0.1
"""A machine with several queues waits this long for the offers of all placers, so that precedence decides the order."""
RACE_PAUSE_S: Final = 0.05
"""The pause after a claim has lost a race. It doubles with each further loss."""
STOP_S: Final = 2.0
"""How long a stopping machine tries to clean up. Whatever is left then expires with its leases."""

RunJob = Callable[[Started], Awaitable[None]]


class _Offered(NamedTuple):
    queue: str
    offer: Offer
    entry: KeyValue

    @property
    def job(self) -> tuple[str, str]:
        return self.queue, self.offer.job_id


class Machine:
    """One machine of `job work`. It works with the asyncio client only.

    `name` is the worker's name, by default HOST:PID. `resources` is what the machine has. `devices` are the names of
    its GPUs, by default their numbers. `address` is where the other machines of a job reach it. With `pool`, a job
    starts only with a grant of that pool. `ttl` is how many seconds its jobs keep running without contact to the
    cluster. Raises InvalidRequest.
    """

    def __init__(
        self,
        kv: ClientOperations,
        queues: Sequence[str],
        *,
        name: str = "",
        resources: Mapping[str, Any] | None = None,
        devices: Sequence[str] = (),
        address: str = "",
        pool: str = "",
        ttl: float = TTL_S,
    ) -> None:
        if not 0 < len(set(queues)) <= QUEUES_MAX:
            raise InvalidRequest(f"a machine can have 1 to {QUEUES_MAX} queues, not {len(set(queues))}")
        self._kv = kv
        self._resources = {CPU: 1} | checked_resources(resources)
        self._capacity = numbers_of(self._resources)
        gpus = self._capacity.get(GPU, 0)
        self._devices = list(devices) or [str(number) for number in range(int(gpus))]
        if gpus != int(gpus) or len(set(self._devices)) != len(self._devices) or len(self._devices) < gpus:
            raise InvalidRequest(
                f"gpu={gpus:g} must be a whole number, with that many different devices, not {self._devices}"
            )
        del self._devices[int(gpus) :]
        self._lost: set[str] = set()
        self._problem = ""
        self._why_paused = ""
        self._queues = {
            queue: AsyncJobs(kv, queue, ttl=ttl, worker=name, resources=self._resources) for queue in queues
        }
        self._keys = {queue: FleetKeys(jobs._prefix) for queue, jobs in self._queues.items()}
        self._address = address
        self._pool = pool
        self._ttl = ttl
        self._starts: dict[tuple[str, str], Start] = {}
        """The jobs that hold a part of this machine, by queue and id. They run, or wait for their other machines."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._published: dict[str, bytes] = {}
        self._changed = asyncio.Event()
        self._stopped = asyncio.Event()
        self._busy_at = 0.0
        self._available_since = math.inf
        """Since when this machine can get offers: it is present, and its last look at the queues was answered."""

    def stop(self) -> None:
        """Start no more jobs. The running jobs are not notified."""
        self._stopped.set()

    def set_lost_devices(self, devices: Collection[str], problem: str = "") -> None:
        """Offer all devices except these, which replace those of the last call. Running jobs keep their devices.

        `problem` is a text that `job workers` and the console show with this machine.
        """
        self._lost, self._problem = set(devices).intersection(self._devices), problem
        if self._devices:
            self._resources = self._resources | {GPU: len(self._devices) - len(self._lost)}
        self._changed.set()

    def set_paused(self, reason: str) -> None:
        """Offer no room, and show `reason` as this machine's problem. "" resumes. Running jobs go on."""
        self._why_paused = reason
        self._changed.set()

    async def run(
        self,
        run_job: RunJob,
        idle_timeout: float | None = None,
        on_replaced: Callable[[ClusterMismatch], None] | None = None,
    ) -> None:
        """Call `run_job` for each job, inside the claim's block. A job has its devices until that call returns.

        Returns after `stop`, or when there was no job for `idle_timeout` seconds, once all calls have returned. Raises
        RaftKVError if a queue or the pool cannot be used at the start. After that, it keeps running through all errors
        except a final ClusterMismatch. That cancels the calls and is raised. With `on_replaced`, it is passed to that
        function instead, which has to make the calls return.
        """
        try:
            try:
                await side_by_side(self._serve(run_job, idle_timeout), self._stopped.wait())
            except ClusterMismatch as error:
                if on_replaced is None:
                    raise
                on_replaced(error)
            await self._leave()
            if self._tasks:
                await asyncio.wait(self._tasks)
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            for jobs in self._queues.values():
                await jobs.close()

    async def _serve(self, run_job: RunJob, idle_timeout: float | None) -> None:
        """Accept offers and stand for placer until the idle timeout. An expired presence lease is replaced."""
        kv = self._kv
        await through_outages(kv, Deadline(None), "the queues", self._check)
        self._busy_at = monotonic()

        async def while_present() -> None:
            presence = await enter_lease(kv, min(PRESENCE_S, self._ttl), None, "the presence of this machine")
            self._published = {}
            self._available_since = monotonic()
            try:
                await self._drop_revoked_leases()
                loops = [keep_trying(kv, "start jobs", partial(self._take_offers, presence, run_job), LeaseNotFound)]
                for queue, jobs in self._queues.items():
                    placer = partial(serve_as_placer, jobs, presence, self._pool, self._ttl)
                    loops.append(keep_trying(kv, f"place the jobs of {queue!r}", placer))
                    loops.append(keep_trying(kv, f"watch {queue!r}", partial(self._watch_offers, queue, presence)))
                await side_by_side(*loops, presence.lost.wait())
                raise LockLost("the presence of this machine has expired")
            finally:
                self._available_since = math.inf
                with suppress(TimeoutError):
                    async with asyncio.timeout(STOP_S):
                        await presence.end()

        await side_by_side(keep_trying(kv, "reach the queues", while_present), self._until_idle(idle_timeout))

    async def _check(self) -> None:
        """Check that the pool and the queues can be used, and register with each queue. Raises RaftKVError."""
        if self._pool:
            await AsyncPool(self._kv, self._pool).info()
        drained = []
        for queue, jobs in self._queues.items():
            # All machines need the same pool: a machine without it would start the jobs that wait for a grant.
            for other in (await read_machines(self._kv, jobs._prefix)).values():
                if other.pool != self._pool:
                    theirs, ours = (f"pool {pool!r}" if pool else "no pool" for pool in (other.pool, self._pool))
                    raise InvalidRequest(
                        f"{other.name} works on queue {queue!r} with {theirs}, and this machine has {ours}: "
                        "all machines of a queue need the same pool, so stop the queue's other workers first"
                    )
            await self._register(jobs)
            if await self._kv.get_kv(jobs._table.drained_key(machine_of(jobs._worker))) is not None:
                drained.append(queue)
        if drained:
            others = [queue for queue in self._queues if queue not in drained]
            starts = (
                f"but still serves {quoted_queues(others)}"
                if others
                else "and starts no job until you run `raftkv job reinstate`"
            )
            warn("this machine is drained in %s, %s", quoted_queues(drained), starts)

    async def _drop_revoked_leases(self) -> None:
        """Give up the leases of claims that were revoked while this machine was absent (worker/gone.py).

        The next renewal would notice that only after minutes, during which no job could start here.
        """
        for jobs in self._queues.values():
            lease = await jobs._shared_lease.enter()
            if await remaining_s(self._kv, lease.id) is None:
                await jobs._shared_lease.end(lease)

    async def _register(self, jobs: AsyncJobs) -> None:
        jobs._workers.set_resources(self._resources)
        await jobs._workers.register(await jobs._shared_lease.enter(), jobs._worker, queues=[*self._queues])

    async def _until_idle(self, seconds: float | None) -> None:
        """Return when no job has run for `seconds`, and none is to be expected. With None, never return."""
        if seconds is None:
            await asyncio.Future()
            return
        while True:
            busy_at = self._busy_at
            await asyncio.sleep(max(busy_at + seconds - monotonic(), 0.1))
            if self._starts or await self._may_get_offer():
                continue
            if not self._starts and busy_at == self._busy_at:  # a job may have run meanwhile
                return

    async def _may_get_offer(self) -> bool:
        """Whether the queues do not answer, or have queued jobs that a placer may not have had the time to offer."""
        firsts = [page(jobs._prefix + QUEUED_TABLE, limit=1, keys_only=True) for jobs in self._queues.values()]
        try:
            has_jobs = any(found.kvs for found in await read(self._kv, *firsts))
        except ClientClosed:
            raise
        except RaftKVError:
            self._available_since = max(self._available_since, monotonic())
            await runtime_of(self._kv).sleep(PAUSE_S)
            return True
        return has_jobs and monotonic() < max(self._busy_at, self._available_since) + OFFER_S_MAX

    async def _leave(self) -> None:
        """Withdraw from the jobs that have not started, and withdraw the unused requests to the pool."""
        with suppress(TimeoutError, RaftKVError):
            async with asyncio.timeout(STOP_S):
                for job, start in list(self._starts.items()):
                    if start.has_joined:
                        await self._end(job)
                for keys in self._keys.values() if self._pool else ():
                    await withdraw_unused_requests(self._kv, keys)

    # Offers.

    async def _watch_offers(self, queue: str, presence: LeaseHandle) -> None:
        async with self._kv.watch(prefix=self._keys[queue].offers_to(presence.id)) as watch:
            self._changed.set()  # for the offers that were written before the watch began
            async for _ in watch.batches():
                self._changed.set()

    async def _take_offers(self, presence: LeaseHandle, run_job: RunJob) -> None:
        race_pause_s = RACE_PAUSE_S
        while True:
            self._changed.clear()
            if await self._start_all(presence, run_job):
                race_pause_s = RACE_PAUSE_S
                # When a joined job starts, the placer deletes its offers, which wakes this loop. But the placer may
                # have failed, so poll more often while a job is joined.
                has_joined = any(start.has_joined for start in self._starts.values())
                await wait_for_event(self._changed, UPKEEP_S if has_joined else IDLE_S)
            else:
                await wait_for_event(self._changed, race_pause_s)
                race_pause_s = min(2 * race_pause_s, UPKEEP_S)

    async def _start_all(self, presence: LeaseHandle, run_job: RunJob) -> bool:
        """Start the offered jobs that fit, and publish the room that is left.

        Returns False if one of the jobs has to be tried again.
        """
        offers = await self._read_offers(presence)
        # For a job with a grant, its placer has waited already.
        starting = [one for one in self._fitting(offers) if one.job not in self._starts and one.offer.grant is None]
        if len(self._queues) > 1 and starting:
            await self._publish(presence, offers)
            await asyncio.sleep(GATHER_S)
            offers = await self._read_offers(presence)

        # A job that waits for its other machines gives way to a job that precedes it. All machines sort the offers
        # in the same way, so two such jobs cannot deadlock.
        staying = {one.job: one.offer for one in self._fitting(offers)}
        for job, start in list(self._starts.items()):
            if start.has_joined:
                await start.settle(stays=staying.get(job) == start.offer and self._lost.isdisjoint(start.devices))
                await self._run_or_free(job, presence, run_job)

        is_done = True
        for one in self._fitting(offers):
            if one.job in self._starts:
                continue
            # Only this check keeps a device from being assigned twice.
            if not fits(one.offer.amounts, self._free(with_joined=True)):
                is_done = False
                break
            start = self._starts[one.job] = self._new_start(one)
            try:
                # The records are written with the start, so that the placer never sees the job gone while its room
                # looks free.
                records = self._records(offers, starting=one)
                async with noting_full(self._kv, self._keys[one.queue], presence.id):
                    await start.claim(one.entry, self._puts(presence, records), self._ttl)
            except BaseException as error:
                await self._end(one.job)
                if isinstance(error, NoSpace) and not error.may_have_happened:
                    await self._publish(presence, offers)
                else:
                    self._published = {}
                raise
            if start.job is not None and start.job.attempt.job.workers == 1:
                self._published = records
            is_done &= await self._run_or_free(one.job, presence, run_job)
        await self._publish(presence, offers)
        return is_done

    async def _read_offers(self, presence: LeaseHandle) -> list[_Offered]:
        """The offers of all queues, in order of precedence. Also notices if a record of this machine is gone."""
        reads: list[Operation] = []
        for queue, jobs in self._queues.items():
            await self._register(jobs)  # registers again if the lease of the claims has expired
            keys = self._keys[queue]
            reads += [page(keys.offers_to(presence.id)), Get(jobs._workers.failures_key(jobs._worker))]
            reads.append(Get(keys.machine(presence.id)))
        found = iter(await read(self._kv, *reads))
        offers = []
        for queue, jobs in self._queues.items():
            entries, failures, record = islice(found, 3)
            if not record.kvs and queue in self._published:  # Without it, this machine would get no offer.
                del self._published[queue]
                warn("the record of this machine in queue %s is gone, so it is written again", queue)
            jobs._job_worker.starter.has_failures = bool(failures.kvs)
            offers += [_Offered(queue, offer, entry) for entry in entries.kvs if (offer := unpack_offer(entry))]
        return sorted(offers, key=lambda one: one.offer.precedence)

    def _is_running(self, job: tuple[str, str]) -> bool:
        return job in self._starts and self._starts[job].job is not None

    def _free(self, *, with_joined: bool = False) -> Amounts:
        if self._why_paused:
            return without(self._capacity, [self._capacity])
        starts = [start for start in self._starts.values() if with_joined or start.job is not None]
        used = [start.offer.amounts for start in starts]
        # A lost device that a job still holds is part of that job's amounts.
        if lost := self._lost.difference(*(start.devices for start in starts)):
            used.append({GPU: len(lost)})
        return without(self._capacity, used)

    def _fitting(self, offers: Sequence[_Offered]) -> list[_Offered]:
        """The offers that can start in the room which the running jobs and all earlier offers leave."""
        free, fitting = self._free(), []
        for one in offers:
            if not self._is_running(one.job):
                if fits(one.offer.amounts, free) and not (one.offer.awaits_grant or one.offer.has_left):
                    fitting.append(one)
                free = without(free, [one.offer.amounts])
        return fitting

    def _records(self, offers: Sequence[_Offered], starting: _Offered | None = None) -> dict[str, bytes]:
        """The value of this machine's key in each queue: as it is now, or as it will be once `starting` has started."""
        free = without(self._free(), [] if starting is None else [starting.offer.amounts])
        waiting = [one for one in offers if one is not starting and not self._is_running(one.job)]
        running = sum(map(self._is_running, self._starts)) + (starting is not None)
        records = {}
        for queue, jobs in self._queues.items():
            promised = [(one.offer.precedence, one.offer.amounts) for one in waiting if one.queue != queue]
            record = MachineRecord(jobs._worker, self._resources, free, list(self._queues), self._pool, promised)
            records[queue] = pack(record._replace(jobs=running, problem=self._why_paused or self._problem))
        return records

    def _puts(self, presence: LeaseHandle, records: Mapping[str, bytes]) -> list[Operation]:
        return [
            Put(self._keys[queue].machine(presence.id), value, lease=presence.id)
            for queue, value in records.items()
            if self._published.get(queue) != value
        ]

    async def _publish(self, presence: LeaseHandle, offers: Sequence[_Offered]) -> None:
        records = self._records(offers)
        if puts := self._puts(presence, records):
            self._published = {}  # the stored records are unknown until the answer arrives
            # This write may use the reserve of a full cluster, where the record changes only when a job has finished.
            await reserve.commit(self._kv, self._kv.txn().then(*puts), ends_work=True)
            self._published = records

    # Jobs.

    def _new_start(self, one: _Offered) -> Start:
        used = self._lost.union(*(start.devices for start in self._starts.values()))
        devices = [device for device in self._devices if device not in used][: int(one.offer.amounts.get(GPU, 0))]
        ports = {start.port for start in self._starts.values()}
        while (port := _free_port()) in ports:
            pass
        return Start(one.queue, self._queues[one.queue], one.offer, devices, self._address, port)

    async def _run_or_free(self, job: tuple[str, str], presence: LeaseHandle, run_job: RunJob) -> bool:
        """Run the job if it has started, or free its room if it has no claim. Returns whether it has a claim."""
        start = self._starts[job]
        if start.job is not None:
            task = asyncio.create_task(self._run(job, presence.id, run_job))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        elif not start.has_joined:
            await self._end(job)
            return False
        return True

    async def _run(self, job: tuple[str, str], presence: int, run_job: RunJob) -> None:
        start = self._starts[job]
        assert start.job is not None, "it has started"
        try:
            what = f"find the other machines of job {job[1]}"
            started = await while_valid(self._kv, start.job.lease, what, partial(start.started, presence))
            async with started.claim:
                await run_job(started)
        except Exception as error:  # the claim's block has reported the error, if the claim was still valid
            warn("job %s of queue %s has ended with %s: %s", job[1], job[0], type(error).__name__, error)
        finally:
            self._busy_at = monotonic()
            await self._end(job)

    async def _end(self, job: tuple[str, str]) -> None:
        start = self._starts[job]
        try:
            await start.end()
        finally:
            # The room is free only after the grant, so that the next plan does not count this job in a share.
            del self._starts[job]
            if start.job is not None:
                self._changed.set()


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("", 0))
        port: int = probe.getsockname()[1]
        return port
