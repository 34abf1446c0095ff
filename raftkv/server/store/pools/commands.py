"""The commands of pools, and `schedule_pools`, which grants requests at the end of each log entry.

Resources that an entry frees are granted again in the same entry. All grants of one scheduler run share one revision.
The scheduler uses only replicated time, which is the time recorded in log entries. POOL_TICK only advances that time.
`schedule_pools` handles a deadline in the first entry that reaches it, whether or not that entry is a POOL_TICK.

One command can grant or drop thousands of requests, so all of them run in steps (steps.py).
"""

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Callable, Final

from raftkv.common.units import Milliseconds, Revision
from raftkv.errors import (
    DemandTooLarge,
    FencingTokenStale,
    InvalidRequest,
    PoolBusy,
    PoolExists,
    PoolNotFound,
    PoolRequestExists,
    PoolRequestNotFound,
    TooManyPoolRequests,
)
from raftkv.errors.base import how_to_raise
from raftkv.server.store.mvcc.records import create_revision_of
from raftkv.server.store.pools.model import Amounts, Pool, Request, grace_ms, settings_of
from raftkv.server.store.pools.schedule import choose_grants
from raftkv.server.store.steps import Steps
from raftkv.wire.admin_layouts import (
    NamedCommand,
    PoolMachinesCommand,
    PoolReleaseCommand,
    PoolRequestCommand,
    PoolSetCommand,
)
from raftkv.wire.commands import OK, Answer, Command
from raftkv.wire.layouts import view
from raftkv.wire.pool_changes import changed_settings
from raftkv.wire.pool_tenants import exceeded_resource
from raftkv.wire.pools import (
    CREATE,
    FIRST_MACHINES_MAX,
    MACHINES_MAX,
    POOL_ASK,
    POOL_ASK_EXTENDED,
    POOL_CONFIGURE,
    POOL_DELETE,
    POOL_RELEASE,
    POOL_REQUEST,
    POOL_SET,
    POOL_SET_MACHINES,
    POOL_TICK,
    REPLACE,
    grant_key,
    request_key,
)
from raftkv.wire.validate import validate
from raftkv.wire.versions import TEAMS_FORMAT

if TYPE_CHECKING:
    from raftkv.server.store.state import State


def set_pool(state: "State", command: Command) -> Steps[Answer]:
    """POOL_SET and POOL_SET_MACHINES.

    If the new capacity is below the amount in use, grants are kept, but there are no new ones until there is room.
    Grants on a machine that is removed are kept, too.
    """
    validate(command, state.cluster.settings)
    change = PoolMachinesCommand(*command) if command[0] == POOL_SET_MACHINES else PoolSetCommand(*command)
    pool = _pool_to_set(state, change.pool, change.flags)
    if isinstance(change, PoolMachinesCommand):
        most = MACHINES_MAX if state.cluster.format >= TEAMS_FORMAT else FIRST_MACHINES_MAX
        listed: dict[str, Any] = {**pool.machines, **change.machines}
        pool = yield from _with_machines(state, change.pool, pool, listed, most)
    elif pool.machines and "capacity" in change.settings:
        raise InvalidRequest(f"the capacity of pool {change.pool!r} is that of its machines: change those")
    yield from state.pools.set_pool(change.pool, replace(pool, **change.settings))
    return [OK, (yield from schedule_pools(state))]


def configure_pool(state: "State", command: Command) -> Steps[Answer]:
    """POOL_CONFIGURE: change some settings of a pool.

    Unlike `set_pool`, it can change single entries of a setting, such as one tenant's quota, and keep the others.
    """
    validate(command, state.cluster.settings)
    change = PoolSetCommand(*command)
    pool = _pool_to_set(state, change.pool, change.flags)
    settings = changed_settings(change.pool, settings_of(pool), change.settings, replace=bool(change.flags & REPLACE))
    if "machines" in settings:
        pool = yield from _with_machines(state, change.pool, pool, settings.pop("machines"), MACHINES_MAX)
    state.upgrade_format(TEAMS_FORMAT)
    yield from state.pools.set_pool(change.pool, replace(pool, **settings))
    return [OK, (yield from schedule_pools(state))]


def _pool_to_set(state: "State", name: str, flags: int) -> Pool:
    """The existing pool `name`, or a new empty pool if `flags` has CREATE.

    Raises PoolExists, PoolNotFound or InvalidRequest.
    """
    pools = state.pools
    pool = pools.pools.get(name)
    if flags & CREATE:
        if pool is not None:
            raise PoolExists(f"pool {name!r} already exists")
        pools_max = state.cluster.settings.pools_max
        if len(pools.pools) >= pools_max:
            raise InvalidRequest(f"the limit of {pools_max} pools is reached (pools_max): {how_to_raise('pools_max')}")
        pool = Pool({})
    elif pool is None:
        raise PoolNotFound(f"there is no pool {name!r}")
    return pool


def _with_machines(state: "State", name: str, pool: Pool, listed: dict[str, Amounts | None], most: int) -> Steps[Pool]:
    """A copy of the pool with the machines in `listed`. An entry whose value is None is left out.

    Raises PoolBusy or InvalidRequest.
    """
    pools = state.pools
    if not pool.machines:
        yield from pools.sync(state.mvcc.events)
        if any(name in request.demand for request in pools.requests.granted.values()):
            raise PoolBusy(f"pool {name!r} has grants without a machine: set its machines when they have ended")
    machines = {each: amounts for each, amounts in listed.items() if amounts is not None}
    if not 0 < len(machines) <= most:
        raise InvalidRequest(f"pool {name!r} must have 1 to {most} machines, not {len(machines)}")
    capacity: Amounts = {}
    for amounts in machines.values():
        for resource, amount in amounts.items():
            capacity[resource] = capacity.get(resource, 0) + amount
    return replace(pool, machines=machines, capacity=capacity)


def delete_pool(state: "State", command: Command) -> Steps[Answer]:
    """POOL_DELETE: delete a pool."""
    validate(command, state.cluster.settings)
    name = view(NamedCommand, command).name
    pools = state.pools
    if name not in pools.pools:
        raise PoolNotFound(f"there is no pool {name!r}")
    yield from pools.sync(state.mvcc.events)
    users = sorted(request.id for request in pools.requests.values() if name in request.demand)
    if users:
        raise PoolBusy(f"{len(users)} requests use or wait for pool {name!r}, for example {users[0]!r}")
    yield from pools.set_pool(name, None)
    return [OK, (yield from schedule_pools(state))]


def request_grant(state: "State", command: Command) -> Steps[Answer]:
    """POOL_REQUEST and POOL_ASK.

    If the same request exists already, the answer is its current state. POOL_ASK also changes its options.
    """
    validate(command, state.cluster.settings)
    asked = PoolRequestCommand(*command)
    pools = state.pools
    yield from pools.sync(state.mvcc.events)
    request = _request_of(state, command)
    known = pools.requests.get(asked.request_id)
    restarts = asked.options.get("restart", False)
    if restarts and (known is None or known.waits or known.notice_ms):
        raise PoolRequestNotFound(f"request {asked.request_id!r} has no grant whose run limit could begin again")
    if known is not None:
        if not known.is_same(request):
            pools_of_it = " and ".join(sorted(known.demand))
            raise PoolRequestExists(
                f"request {asked.request_id!r} exists already, in pool {pools_of_it}, with another lease, demand, "
                "tenant or class: all pools share the ids, use another one"
            )
        if command[0] != POOL_REQUEST:
            return (yield from _change_request(state, known, request, restarts))
        return _granted(state.mvcc.revision, known)
    requests_max = state.cluster.settings.pool_requests_max
    if len(pools.requests) >= requests_max:
        raise TooManyPoolRequests(
            f"the limit of {requests_max} pool requests is reached (pool_requests_max): "
            + how_to_raise("pool_requests_max")
        )
    state.mvcc.leases.check(asked.lease, request_key(asked.request_id))
    pools.set_request(request)
    revision = yield from schedule_pools(state, new_id=asked.request_id)
    return _granted(revision, pools.requests[asked.request_id])


def ask_extended(state: "State", command: Command) -> Steps[Answer]:
    """POOL_ASK_EXTENDED: like POOL_ASK, but it also raises the store's format version to TEAMS_FORMAT."""
    answer = yield from request_grant(state, command)
    state.upgrade_format(TEAMS_FORMAT)
    return answer


def _granted(revision: Revision, request: Request | None) -> Answer:
    """The answer to a pool request: its fencing token (0 if it is not granted), and its machines if it has any."""
    if request is None:
        # The request was dropped: the client lowered its `max_wait_ms` below the time that it had already waited.
        return [OK, revision, 0]
    return [OK, revision, request.token, *([request.machines] if request.machines else [])]  # GrantAnswer


def _change_request(state: "State", known: Request, later: Request, restarts: bool) -> Steps[Answer]:
    changed = replace(known, granted_ms=state.clock_ms) if restarts else known.changed_to(later)
    if changed == known:
        return _granted(state.mvcc.revision, known)
    state.pools.set_request(changed)
    revision = yield from schedule_pools(state, changed_id=known.id)
    return _granted(revision, state.pools.requests.get(known.id))


def _request_of(state: "State", command: Command) -> Request:
    """Build the Request for a command. Raises PoolNotFound, PermissionDenied, DemandTooLarge or InvalidRequest."""
    asked = PoolRequestCommand(*command)
    pools = state.pools.pools
    user, tenant = state.user_and_tenant(command)
    klass = asked.options.get("class", "")
    for name, amounts in asked.demand.items():
        pool = pools.get(name)
        if pool is None:
            raise PoolNotFound(f"there is no pool {name!r}")
        if klass and klass not in pool.classes:
            raise InvalidRequest(f"pool {name!r} has no class {klass!r}")
        quota = pool.quota_of(tenant)
        over_quota = exceeded_resource(quota, amounts)
        if pool.machines and not state.pools.requests.lines[name].machines.large_enough(amounts, []):
            wanted = ", ".join(f"{amount} of {resource}" for resource, amount in sorted(amounts.items()))
            raise DemandTooLarge(f"no machine of pool {name!r} has {wanted}")
        for resource, amount in amounts.items():
            if amount > pool.capacity.get(resource, 0):
                raise DemandTooLarge(
                    f"pool {name!r} has {pool.capacity.get(resource, 0)} of {resource} in total, "
                    f"but {amount} were requested"
                )
            if resource == over_quota:
                raise DemandTooLarge(
                    f"tenant {tenant!r} may have {quota[resource]} of {resource} in pool {name!r}, not {amount}"
                )
    if "avoid" in asked.options and not any(pools[name].machines for name in asked.demand):
        raise InvalidRequest(f"no machine can be avoided: pool {min(asked.demand)!r} has none")
    longest_wait = [asked.options.get("max_wait_ms", 0), *(pools[name].max_wait_ms for name in asked.demand)]
    longest_run = [asked.options.get("max_run_ms", 0), *(pools[name].max_run_ms for name in asked.demand)]
    return Request(
        asked.request_id,
        asked.lease,
        asked.demand,
        tenant,
        klass,
        asked.options.get("weight", 0),
        asked.options.get("staleness_ms", 0),
        _lowest_limit(longest_wait),
        _lowest_limit(longest_run),
        state.clock_ms,
        state.mvcc.revision + 1,
        avoid=sorted(set(asked.options.get("avoid", ()))),
        user=user,
    )


def _lowest_limit(limits: list[int]) -> int:
    """The lowest limit that is not 0. A limit of 0 means unlimited, and is returned if there is no other."""
    return min((limit for limit in limits if limit), default=0)


def release(state: "State", command: Command) -> Steps[Answer]:
    """POOL_RELEASE: release a grant, or cancel a waiting request. Refused if the token is wrong."""
    validate(command, state.cluster.settings)
    asked = PoolReleaseCommand(*command)
    pools, mvcc = state.pools, state.mvcc
    yield from pools.sync(mvcc.events)
    request = pools.requests.get(asked.request_id)
    if request is None:
        raise PoolRequestNotFound(
            f"there is no request {asked.request_id!r}: it was released or cancelled, or its lease has ended"
        )
    if request.token != asked.token:
        raise FencingTokenStale(
            f"request {asked.request_id!r} "
            + (f"was granted with token {request.token}" if request.token else "waits, it has no token yet")
            + f", not {asked.token}",
            details={"key": grant_key(asked.request_id), "create_revision": asked.token, "actual": request.token},
        )
    _drop(state, request)
    return [OK, (yield from schedule_pools(state))]


def tick(state: "State", command: Command) -> Steps[Answer]:
    """POOL_TICK: only run the scheduler. The entry's timestamp has already advanced the replicated clock."""
    return [OK, (yield from schedule_pools(state))]


def schedule_pools(state: "State", new_id: str = "", changed_id: str = "") -> Steps[Revision]:
    """Drop requests whose key was deleted or lost its lease, handle passed deadlines, then grant requests that fit.

    Returns the revision. Each request is mirrored by a key in the store. `new_id` or `changed_id` names the request
    that the current command has added or changed. Its key is written only once, with its final state.
    """
    pools, mvcc = state.pools, state.mvcc
    yield from pools.sync(mvcc.events)
    now_ms = state.clock_ms
    is_late = pools.deadline_ms is not None and pools.deadline_ms <= now_ms
    if not (pools.dirty or is_late):
        return mvcc.finish()
    pace = pools.requests.pace
    for name in sorted(pools.overwritten):
        _drop(state, pools.requests[name])
        if pace.ends_step():
            yield
    for request in map(pools.requests.__getitem__, pools.requests.take_due(now_ms)):
        if not request.waits:
            _enforce_run_limit(state, request, now_ms)
        elif request.id != new_id and request.max_wait_ms and request.submitted_ms + request.max_wait_ms <= now_ms:
            _drop(state, request)
        if pace.ends_step():
            yield
    granted = yield from _decide(state, now_ms, new_id)
    written = pools.requests.get(new_id or changed_id)
    if written is not None and written.waits:
        key = request_key(written.id)
        mvcc.put_over(mvcc.get(key), key, _key_text(written), written.lease)
    elif changed_id and written is not None and not written.notice_ms and written.id not in {one.id for one in granted}:
        key = grant_key(written.id)
        mvcc.put_over(mvcc.get(key), key, _key_text(written, "granted"), written.lease)
    revision = mvcc.finish()
    pools.seen = len(mvcc.events)
    pools.dirty = False
    pools.deadline_ms = pools.requests.next_deadline_ms(now_ms)
    state.effects += pools.take_effects()
    if pace.ends_step():  # An entry can have a thousand commands that grant nothing.
        yield
    return revision


def _decide(state: "State", now_ms: Milliseconds, new_id: str) -> Steps[list[Request]]:
    """Make the grants and return them.

    The queue may be ordered by the tenants' fair shares. To keep a blocked request from starving, the scheduler can
    move it ahead of that order (`is_promoted`, rule 7 of schedule.py). The scheduler then runs again.
    """
    granted: list[Request] = []
    requests = state.pools.requests
    while True:
        promoted: list[Request] = []
        for request in (yield from choose_grants(requests, now_ms, state.cluster.format, promoted)):
            _grant(state, request, now_ms, is_new=request.id == new_id)
            granted.append(request)
            if requests.pace.ends_step():
                yield
        if not promoted:
            return granted
        for request in sorted(promoted, key=lambda one: one.id):
            state.pools.set_request(replace(request, is_promoted=True))
            if requests.pace.ends_step():
                yield


def _enforce_run_limit(state: "State", request: Request, now_ms: Milliseconds) -> None:
    """Announce the revocation of a grant that has exceeded its run time, and revoke it after the grace period."""
    if not request.max_run_ms:
        return
    if not request.notice_ms and request.granted_ms + request.max_run_ms <= now_ms:
        ends_ms = now_ms + grace_ms(request, state.pools.pools)
        request = replace(request, notice_ms=now_ms, ends_ms=ends_ms)
        if ends_ms > now_ms:
            state.pools.set_request(request)
            key = grant_key(request.id)
            state.mvcc.put_over(state.mvcc.get(key), key, _key_text(request, "ending"), request.lease)
            return
    if request.notice_ms and request.ends_ms <= now_ms:
        _drop(state, request)


def _grant(state: "State", request: Request, now_ms: Milliseconds, *, is_new: bool) -> None:
    mvcc = state.mvcc
    holding = grant_key(request.id)
    if not is_new:
        waiting = request_key(request.id)
        record = mvcc.get(waiting)
        assert record is not None, "a waiting request has a key: sync removes both together"
        mvcc.delete([record])
    granted = replace(request, granted_ms=now_ms)
    mvcc.put_over(mvcc.get(holding), holding, _key_text(granted, "granted"), request.lease)
    written = mvcc.get(holding)
    assert written is not None, "the key was just written"
    granted.token = create_revision_of(written)
    state.pools.set_request(granted)


def _drop(state: "State", request: Request) -> None:
    key = request_key(request.id) if request.waits else grant_key(request.id)
    record = state.mvcc.get(key)
    assert record is not None, "a request has a key: sync removes both together"
    state.mvcc.delete([record])
    state.pools.drop_request(request.id)


def _key_text(request: Request, state: str = "waiting") -> bytes:
    """Describe a request as the value of the key that mirrors it in the store. Clients can watch that key."""
    fields: dict[str, Any] = {
        "demand": request.demand,
        "tenant": request.tenant,
        "class": request.klass,
        "weight": request.weight,
        "staleness_ms": request.staleness_ms,
        "submitted_ms": request.submitted_ms,
        "state": state,
        "max_run_ms": request.max_run_ms,
    }
    if request.notice_ms:
        fields["ends_in_ms"] = request.ends_ms - request.notice_ms
    if request.machines:
        fields["machines"] = request.machines
    return json.dumps(fields, sort_keys=True).encode()


POOL_HANDLERS: Final[dict[int, Callable[["State", Command], Steps[Answer]]]] = {
    POOL_SET: set_pool,
    POOL_SET_MACHINES: set_pool,
    POOL_CONFIGURE: configure_pool,
    POOL_DELETE: delete_pool,
    POOL_REQUEST: request_grant,
    POOL_ASK: request_grant,
    POOL_ASK_EXTENDED: ask_extended,
    POOL_RELEASE: release,
    POOL_TICK: tick,
}
