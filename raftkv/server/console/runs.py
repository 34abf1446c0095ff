"""Console routes for distributed training runs: their rendezvous rounds, and which ranks are present or missing."""

import asyncio

from raftkv.errors import KeyNotFound
from raftkv.rendezvous.model import TORCHFT, TORCHRUN, FoundRun, RendezvousRun
from raftkv.rendezvous.round import round_prefix
from raftkv.rendezvous.runs import find_runs, read_run, show_run
from raftkv.rendezvous.torchft_quorum import job_prefix
from raftkv.rendezvous.torchrun.records import STATE_PREFIX
from raftkv.server.console.call import Json, RouteCall, from_id, page, to_id


async def list_(call: RouteCall) -> Json:
    """List the distributed training runs, sorted by id."""

    async def read(found: FoundRun) -> Json:
        return await _run(call, await read_run(call.kv, found))

    limit, after = call.limit, call.after.decode(errors="replace")
    found = await find_runs(call.kv)
    rest = [one for one in found if one.run > after]
    while limit < len(rest) and rest[limit].run == rest[limit - 1].run:
        limit += 1  # Extend the page, so that all rounds of one run are on the same page.
    following = rest[limit - 1].run.encode() if limit < len(rest) else None
    return page(await asyncio.gather(*map(read, rest[:limit])), following, len(found))


async def show(call: RouteCall, run_id: str) -> Json:
    """Show one training run with its current rendezvous round."""
    run = from_id(run_id).decode(errors="replace")
    found = await show_run(call.kv, run)
    if not found:
        raise KeyNotFound(f"there is no run {run!r}")
    rounds = [_round(one, await _since(call, one)) for one in reversed(found)]
    return {**await _run(call, found[-1]), "rounds": rounds}


async def _since(call: RouteCall, run: RendezvousRun) -> float | None:
    """The Unix time at which the run's rendezvous round began; for torchrun and torchft, when the whole job began."""
    if run.kind == TORCHRUN:
        key = STATE_PREFIX + run.run.encode()
    else:
        key = (job_prefix(run.run) if run.kind == TORCHFT else round_prefix(run.run, run.round)) + b"life"
    first = await call.kv.get_kv(key)
    return None if first is None else call.time_of(first.create_revision)


async def _run(call: RouteCall, run: RendezvousRun) -> Json:
    ranked = [one for one in run.participants if one.rank is not None]
    return {
        "run": run.run,
        "id": to_id(run.run.encode()),
        "kind": run.kind,
        "state": run.state,
        "round": run.round,
        "nodes": sum(one.state != "missing" for one in run.participants),
        "nodes_min": run.size_min,
        "nodes_max": run.size_max,
        "ranks_present": sum(one.state != "missing" for one in ranked),
        "ranks_missing": [one.rank for one in ranked if one.state == "missing"],
        "others_missing": sum(one.rank is None and one.state == "missing" for one in run.participants),
        "since": await _since(call, run),
        "cause": run.cause,
    }


def _round(run: RendezvousRun, began: float | None) -> Json:
    return {
        "round": run.round,
        "began": began,
        "ended": None,
        "reason": run.cause,
        "state": run.state,
        "nodes": [
            {"host": one.name, "ranks": [] if one.rank is None else [one.rank], "state": one.state, "left_s": None}
            for one in run.participants
        ],
    }
