"""Hosts whose agents do what torch's agent does, with workers that exist only as a state."""

import asyncio

from raftkv.errors import AuthFailed, RaftKVError
from raftkv.rendezvous.runs import show_run
from raftkv.rendezvous.torchrun.agent import Agent, NoRound, NotNeeded, RunEnded, Unconfirmed
from raftkv.rendezvous.torchrun.node import Program
from raftkv.rendezvous.torchrun.record_copy import Refused
from raftkv.rendezvous.torchrun.settings import Settings
from tests.support.waiting import eventually

TRAIN = Program("train.py", "1")
LOOK_S = 0.25
NOTICE_S = 4.0
"""From the end of an outage until a host knows what has happened meanwhile."""


async def assign_ranks(agent):
    """The exchange of torch's agents. Raises RaftKVError."""
    store, rank, size = agent.agents_store(), agent.rank, len(agent.round.ids)

    async def exchange():
        await store.set(f"role_info/{rank}", "role")
        if rank == 0:
            await store.multi_get([f"role_info/{other}" for other in range(size)])
            await store.multi_set([f"assigned_ranks/{other}" for other in range(size)], ["ranks"] * size)
        await store.get(f"assigned_ranks/{rank}")

    await agent.in_round(exchange)


class Host:
    """`result` is how its torchrun has ended: "success", "not needed", or an error."""

    def __init__(self, job, kv, settings, restarts, program):
        self.kv = kv
        self.lines = []
        self.agent = Agent(kv, settings, self.lines.append)
        self.group = None
        """The round in which its workers train."""
        self.groups = []
        self.is_in_step = False
        """Whether its workers run, and have not begun to stop."""
        self.exit_code = None
        """Set it to end the workers."""
        self.stops_in_s = 0.0
        self.saves_s = None
        """How long its workers still run, once it has got SIGTERM."""
        self.result = None
        self.away_until = float("-inf")
        self._job = job
        self._program = program
        self._restarts = restarts
        self._is_restartable = restarts > 0
        self.task = asyncio.ensure_future(self._run())

    def __str__(self):
        return f"{self.agent.settings.address}: {self.result!r}, groups {self.groups}, lines {self.lines[-3:]}"

    @property
    def size(self):
        return len(self.group.ids) if self.group else 0

    @property
    def trains(self):
        return self.is_in_step and self.exit_code is None and not self.agent.is_round_over

    def cut_off(self, seconds=float("inf")):
        cluster = self._job.world.cluster
        cluster.disconnect(self.kv)
        self.away_until = cluster.now_s + seconds
        if seconds < float("inf"):
            asyncio.get_running_loop().call_later(seconds, cluster.reconnect, self.kv)

    def refuse_login(self, seconds):
        """Its requests are refused, and its watches and renewals stop."""
        self.cut_off(seconds)
        refusals = self._job.world.refusals
        refusals[self.kv] = AuthFailed
        asyncio.get_running_loop().call_later(seconds, refusals.pop, self.kv)

    def preempt(self, saves_s):
        """Send it SIGTERM."""
        self.saves_s = saves_s
        self.task.cancel()

    def kill(self):
        self.saves_s = None
        self.cut_off()
        self.task.cancel()

    async def _run(self):
        try:
            self.result = await self._work()
        except asyncio.CancelledError:
            if self.saves_s is None:
                raise
            await self.agent.begin_to_leave()
            await asyncio.sleep(self.saves_s if self.group else 0)
            self.result = "preempted"
        except NotNeeded:
            self.result = "not needed"
        except (RunEnded, Unconfirmed, NoRound, Refused, RaftKVError) as error:
            self.result = error
        finally:
            self.group = None
            await self.agent.leave()

    async def _work(self):
        has_failed = False
        while True:
            began = await self.agent.join(
                has_failed=has_failed,
                is_restartable=self._is_restartable,
                has_used_all_restarts=not self._restarts,
                stop_s=self._job.stop_s,
                program=self._program,
            )
            has_failed = False
            try:
                await assign_ranks(self.agent)
            except RaftKVError:
                await asyncio.sleep(LOOK_S)
                continue
            self.group, self.is_in_step = began, True
            self.groups.append((began.round, len(began.ids)))
            while self.exit_code is None and not self.agent.is_round_over:
                self._job.check_one_group()
                await asyncio.sleep(LOOK_S)
                self.agent.check()
            code, self.exit_code = self.exit_code, 0 if self._job.is_done else None
            self.is_in_step = False
            await asyncio.sleep(self.stops_in_s)
            self.group, has_failed = None, bool(code)
            if code == 0 and await self._finish():
                return "success"
            if has_failed and not self._restarts:
                await self.agent.give_up(30)
                return RuntimeError("workers failed")
            self._restarts -= has_failed

    async def _finish(self):
        try:
            return await self.agent.finish(self._job.barrier_s)
        except asyncio.CancelledError:
            if self.saves_s is None or not await self.agent.finish_preempted():
                raise
            return True


class Job:
    def __init__(self, world, size, **settings):
        self.world = world
        self.hosts = []
        self.stop_s = 0.0
        """The `--shutdown-timeout` of its hosts."""
        self.barrier_s = 300
        """The `exit_barrier_timeout` of torch's agent."""
        self.is_done = False
        """Workers that start again have nothing left to do."""
        self.kv = world.connect()
        self._settings = Settings("job", *size, "", last_call_s=2, lost_after_s=8)._replace(**settings)

    def start(self, address, *, kv=None, restarts=3, program=TRAIN, **settings):
        kv = kv or self.world.connect()
        self.hosts.append(Host(self, kv, self._settings._replace(address=address, **settings), restarts, program))
        return self.hosts[-1]

    def check_one_group(self):
        """Hosts that are in touch with the cluster train in one group."""
        now, fault_ends_at = self.world.now, self.world.ends_at
        groups = set()
        for host in self.hosts:
            is_hit = fault_ends_at is not None and host.kv is self.world.victim
            away_until = max(host.away_until, fault_ends_at) if is_hit else host.away_until
            if host.group and now > away_until + NOTICE_S:
                groups.add(host.group.round_name)
        assert len(groups) <= 1, "two groups train"

    async def until(self, condition, seconds=60):
        def raise_failures():
            for host in self.hosts:
                if host.task.done() and not host.task.cancelled():
                    host.task.result()

        def states():
            return "\n".join(map(str, self.hosts))

        await eventually(condition, deadline_s=seconds, interval_s=LOOK_S, step=raise_failures, seen=states)

    async def group_of(self, *hosts, seconds=60):
        """Wait until exactly these train together. Returns the number of their round."""

        def is_formed():
            return all(host.size == len(hosts) and host.group == hosts[0].group for host in hosts)

        await self.until(lambda: is_formed() and not any(host.agent.is_round_over for host in hosts), seconds)
        return hosts[0].group.round

    async def ends(self, *hosts, seconds=60):
        await self.until(lambda: all(host.task.done() for host in hosts), seconds)
        return [host.result if isinstance(host.result, str) else f"error: {host.result}" for host in hosts]

    async def succeeds(self, *hosts):
        for host in hosts:
            host.exit_code = 0
        assert await self.ends(*hosts) == ["success"] * len(hosts), [host.lines for host in hosts]

    async def shown(self):
        (run,) = await show_run(self.kv, "job")
        return run

    async def left_behind(self):
        return [entry.key for entry in await self.kv.get_prefix("rdzv")], await self.kv.leases()
