"""Builds the requests of a pool, and asks the scheduler for its grants."""

from typing import Any, Sequence

from raftkv.server.store.pools.model import Pool, Request
from raftkv.server.store.pools.requests import Requests
from raftkv.server.store.pools.schedule import choose_grants
from raftkv.server.store.steps import at_once


def request(name: str, demand: dict[str, Any], order: int = 0, **fields: Any) -> Request:
    """`demand` of one pool may be given as {"gpu": 2}."""
    if demand and not isinstance(next(iter(demand.values())), dict):
        demand = {"p": demand}
    made = Request(name, 7, demand, "", "", 0, 0, 0, 0, 0, order)
    for field, value in fields.items():
        setattr(made, field, value)
    return made


def running(name: str, demand: dict[str, Any], **fields: Any) -> Request:
    return request(name, demand, token=5, **fields)


def grants_of(*arguments: Any) -> list[Request]:
    return at_once(choose_grants(*arguments))


def arranged(pools: dict[str, Pool], requests: Sequence[Request]) -> Requests:
    made = Requests(pools)
    for one in sorted(requests, key=lambda one: one.order):
        made.set(one)
    return made
