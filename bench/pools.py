"""The CPU time of the commands of a large pool, as a member applies them to a store in memory.

python bench/pools.py [--machines 1000] [--waiting 10000] [--first-format] [SCENARIO ...]
"""

import argparse
import gc
import time
from dataclasses import replace
from random import Random
from statistics import median
from typing import Any, Callable
from unittest.mock import patch

from raftkv.common.limits import Limits
from raftkv.server.raft.messages import ENTRY_COMMANDS, Entry
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.pools import commands
from raftkv.server.store.steps import Steps, at_once
from raftkv.server.store.store import Store
from raftkv.wire import pools as wire
from raftkv.wire.commands import LEASE_GRANT, LEASE_REVOKE, LIMITS_SET, OK, PUT, encode_batch

# Each scenario has backfill, weights of age and staleness, and one small machine, and no two requests are alike.
SCENARIOS: dict[str, dict[str, Any]] = {
    "plain": {},
    "unlike-machines": {"unlike": True},
    "small-grants": {"small": True},
    "quotas": {"tenants": 1_000, "quota": 8},
    "shares": {"tenants": 1_000, "share": True},
    "few-tenants": {"tenants": 3, "share": True, "quota": 3_000},
    "several-pools": {"tenants": 20, "several": True},
    "no-machines": {"counted": True},
    "everything": {"tenants": 1_000, "quota": 16, "share": True, "several": True, "unlike": True, "avoid": True},
}


def no_grants(*_: Any) -> Steps[list[Any]]:
    yield from ()
    return []


class Fleet:
    """A store with a full pool and its queue."""

    def __init__(self, scenario: dict[str, Any], machines: int, waiting: int, *, has_teams: bool = True) -> None:
        self.store = Store.open(MemoryKeyspace(), Limits(pool_requests_max=1_000_000))
        self.pools = self.store._state.pools
        self.scenario, self.random = scenario, Random(1)
        self.index = self.now_ms = self.count = 0
        if has_teams:
            self.apply([LIMITS_SET, 0, {"pools_max": 1_000}])  # it upgrades the format
        settings = {"backfill": True, "age_weight": 100, "staleness_weight": 3, "classes": {"low": 0, "high": 50}}
        if "quota" in scenario:
            settings["quotas"] = {"*": {"gpu": scenario["quota"]}}
        for name in ("licences", "other"):
            self.apply([wire.POOL_SET, 0, name, wire.CREATE, {**settings, "capacity": {"seat": machines}}])
        capacity = {"gpu": 8 * machines, "cpu": 64 * machines, "mem": 10**6 * machines}
        self.apply([wire.POOL_SET, 0, "fleet", wire.CREATE, {**settings, "capacity": capacity}])
        if not scenario.get("counted"):
            fleet = [(f"m{number}", self._machine(number)) for number in range(machines - 1)]
            fleet.append(("small", {"cpu": 4, "mem": 64_000}))
            total = {name: sum(has.get(name, 0) for _, has in fleet) for name in capacity}
            # Not by a command, so that the first format is measured with as many machines.
            at_once(
                self.pools.set_pool("fleet", replace(self.pools.pools["fleet"], machines=dict(fleet), capacity=total))
            )
        if scenario.get("share") and has_teams:
            at_once(
                self.pools.set_pool("fleet", replace(self.pools.pools["fleet"], share=True, tenant_weights={"t1": 3}))
            )
        with patch.object(commands, "choose_grants", no_grants):  # one decision for all fills the pool faster
            for _ in range((8 if scenario.get("small") else 3) * machines):
                self.apply(self.request())
        self.apply(self.request())
        with patch.object(commands, "choose_grants", no_grants):
            while len(self.pools.requests.waiting) < waiting:
                self.apply(self.request())
        self.apply(self.request())

    def _machine(self, number: int) -> dict[str, int]:
        if not self.scenario.get("unlike"):
            return {"gpu": 8, "cpu": 64, "mem": 10**6}
        return {"gpu": self.random.choice([4, 8]), "cpu": self.random.choice([32, 64, 96]), "mem": 10**6 - 99 * number}

    def apply(self, command: list[Any]) -> None:
        self.index += 1
        self.now_ms += 7
        data = encode_batch(self.now_ms, [[None, False, 0, None, 0, [command]]])
        ((answer,),) = self.store.apply(Entry(self.index, 1, ENTRY_COMMANDS, data))
        assert answer[0] == OK, answer

    def request(self, pool: str = "fleet") -> list[Any]:
        """A new request with a lease of its own."""
        random, scenario = self.random, self.scenario
        self.count += 1
        self.apply([LEASE_GRANT, 0, self.count, 60_000])
        wanted = {"gpu": random.choice([1, 1, 2, 4, 8]), "cpu": random.randint(1, 32)}
        if scenario.get("small") and self.count <= 8 * len(self.pools.pools["fleet"].machines) - 8:
            return [
                wire.POOL_ASK,
                0,
                f"r{self.count}",
                self.count,
                {pool: {"gpu": 1}},
                {"max_run_ms": random.randint(10**6, 10**8)},
            ]
        demand = {pool: {**wanted, "mem": random.randint(10_000, 500_000)} if pool == "fleet" else {"seat": 1}}
        options = {
            "tenant": f"t{random.randrange(scenario.get('tenants', 1))}",
            "class": random.choice(["low", "low", "low", "high"]),
            "weight": random.randint(0, 9),
            "staleness_ms": random.randint(0, 10**7),
            "max_run_ms": random.randint(10**6, 10**8),
        }
        if pool == "fleet" and scenario.get("several") and random.random() < 0.2:
            demand["licences"] = {"seat": 1}
        if pool == "fleet" and scenario.get("avoid") and random.random() < 0.3:
            options["avoid"] = [f"m{random.randrange(50)}"]
        return [wire.POOL_ASK, 0, f"r{self.count}", self.count, demand, options]

    def round(self, measure: Callable[[str, Callable[[], object]], None]) -> None:
        """One command of each kind."""
        requests, random = self.pools.requests, self.random

        def apply(name: str, command: list[Any]) -> None:
            measure(name, lambda: self.apply(command))

        def holder() -> Any:
            return random.choice([one for one in requests.granted.values() if "fleet" in one.demand])

        for _ in range(3):
            apply("request", self.request())
        apply("withdrawal", [wire.POOL_RELEASE, 0, random.choice(list(requests.waiting.values())).id, 0])
        held = holder()
        apply("release", [wire.POOL_RELEASE, 0, held.id, held.token])
        apply("end of a lease", [LEASE_REVOKE, 0, holder().lease])
        apply("tick", [wire.POOL_TICK, 0])
        apply("put", [PUT, 0, b"key", b"value", 0, 0])
        apply("other pool", self.request("other"))
        waiter = random.choice(list(requests.waiting.values()))
        measure("explain", lambda: self.store.read([wire.POOL_WHY, 0, waiter.id]))


def report(name: str, fleet: Fleet, rounds: int) -> None:
    times_ms: dict[str, list[float]] = {}

    def measure(what: str, work: Callable[[], object]) -> None:
        before = time.process_time()
        work()
        times_ms.setdefault(what, []).append((time.process_time() - before) * 1000)

    gc.collect()
    gc.freeze()  # a full collection depends on all objects of the process, not on the command
    for _ in range(rounds):
        fleet.round(measure)
    measure("queue", lambda: fleet.store.read([wire.POOL_QUEUE, 0, "fleet"]))
    measure("new quotas", lambda: fleet.apply([wire.POOL_SET, 0, "fleet", 0, {"quotas": {"t0": {"gpu": 9}}}]))
    gc.unfreeze()
    requests = fleet.pools.requests
    print(f"{name}: {len(requests.granted)} granted, {len(requests.waiting)} waiting; ms: median, p95, longest")
    for what, found in times_ms.items():
        found.sort()
        print(f"  {what:15}{median(found):8.2f}{found[len(found) * 95 // 100]:8.2f}{found[-1]:8.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=", ".join(SCENARIOS))
    parser.add_argument("--machines", type=int, default=1_000)
    parser.add_argument("--waiting", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--first-format", action="store_true", help="with the rules of version 0.3.1")
    options = parser.parse_args()
    for name in options.scenarios or SCENARIOS:
        fleet = Fleet(SCENARIOS[name], options.machines, options.waiting, has_teams=not options.first_format)
        report(name, fleet, options.rounds)


if __name__ == "__main__":
    main()
