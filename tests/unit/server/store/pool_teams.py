"""A pool that several teams share."""

from dataclasses import replace
from typing import Any

from raftkv.server.store.steps import at_once
from raftkv.wire.pools import POOL_REQUEST, POOL_TICK
from tests.unit.server.store.pool_bench import Bench
from tests.unit.server.store.stores import UPGRADE_FORMAT


class Teams(Bench):
    def __init__(self, **settings: Any) -> None:
        super().__init__()
        self.done(UPGRADE_FORMAT)
        pools = self.store._state.pools
        at_once(pools.set_pool("gpus", replace(pools.pools["gpus"], **settings)))
        self.done([POOL_TICK, 0])

    def want(self, name: str, tenant: str, gpus: int = 1, **options: Any) -> int:
        token: int = self.done([POOL_REQUEST, 0, name, 1, {"gpus": {"gpu": gpus}}, {"tenant": tenant, **options}])[0]
        return token

    def end(self, name: str) -> None:
        assert self.release(name, self.token(name))[0] == 0
