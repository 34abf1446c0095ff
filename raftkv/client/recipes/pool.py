"""Pools: counted resources whose use the cluster schedules by weight, across several pools at once.

A request is one command. The replicated state machine decides who is granted, in the same log entry in which capacity
becomes free (raftkv/server/store/pools/schedule.py), so there is no scheduler process that could fail. Requests and
grants belong to their owner's lease.

A grant is the key `raftkv.pools/g/ID`, whose create revision is the fencing token. When the cluster ends a grant that
ran too long, it deletes that key, and then refuses the holder's writes under `guard`. The holder learns of the notice
and of the end by waiting on that key.

`blocking/pool.py` forwards to this file.
"""

import json
import math
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Mapping, NamedTuple, Sequence, TypedDict, Unpack

from raftkv.client.process.clock import lease_clock
from raftkv.client.process.pickling import Remade
from raftkv.client.recipes.base.adapter import ClientOperations, LeaseHandle, new_event
from raftkv.client.recipes.base.block import begins_block
from raftkv.client.recipes.base.claims import AsyncHold
from raftkv.client.recipes.base.holding import TTL_S, acquire_on_lease, fail_acquisition
from raftkv.client.recipes.base.outages import PAUSE_S, Expiring, pause, release, through_outages
from raftkv.client.recipes.base.reports import is_interrupt
from raftkv.client.recipes.base.waiting import Deadline, check_duration, check_seconds, wait_keys
from raftkv.client.sansio import pool_requests
from raftkv.client.sansio.pool_requests import Demands
from raftkv.client.sansio.requests import LiveLease, renamed_argument
from raftkv.common.units import Revision
from raftkv.errors import (
    ClientClosed,
    FencingTokenStale,
    InvalidRequest,
    LeaseNotFound,
    LockLost,
    NotAcquired,
    NotHeld,
    PermissionDenied,
    PoolNotFound,
    PoolRequestNotFound,
    RaftKVError,
    Unsupported,
)
from raftkv.wire.commands import Answer
from raftkv.wire.pool_changes import changed_settings
from raftkv.wire.pools import (
    FIRST_MACHINES_MAX,
    NEVER_STARTS,
    NO_RUN_LIMIT,
    TOO_MANY_REQUESTS,
    check_configure,
    check_pool_name,
    grant_key,
    request_key,
)

if TYPE_CHECKING:
    import asyncio


WITHDRAW_S = 1.0
Amounts = Mapping[str, int]
Granted = tuple[Revision, Mapping[str, str]]
"""The token of a grant, or 0 while the request waits, and its machines."""
_MILLISECONDS = ("max_wait", "max_run")
_MAPS = ("capacity", "classes", "quotas", "machines")


class PoolSettings(TypedDict, total=False):
    """What `set` takes: the arguments of `create`. None leaves a setting as it is, and removes an entry of a map."""

    capacity: Mapping[str, int | None] | None
    machines: Mapping[str, Mapping[str, int | None] | None] | None
    threshold: int | None
    age_weight: int | None
    staleness_weight: int | None
    classes: Mapping[str, int | None] | None
    quotas: Mapping[str, Mapping[str, int | None] | None] | None
    backfill: bool | None
    max_wait: float | None
    max_run: float | None
    notice: float | None
    share: bool | None
    tenant_weights: Mapping[str, int | None] | None
    weight_max: int | None
    grace: float | None


class PoolInfo(NamedTuple):
    """A pool: its capacity, what is used of it, and how many requests are granted and waiting."""

    name: str
    capacity: dict[str, int]
    used: dict[str, int]
    granted: int
    waiting: int
    settings: dict[str, Any]
    """The settings as `create` and `set` take them; times in seconds."""


class PoolMachine(NamedTuple):
    """A machine of a pool: its capacity, what is used of it, and the ids of the requests that have it.

    One that was removed has no capacity, and is listed until its last grant has ended.
    """

    name: str
    capacity: dict[str, int]
    used: dict[str, int]
    requests: list[str]


class PoolRequest(NamedTuple):
    """A request of a pool, granted or waiting."""

    id: str
    state: str
    """"waiting", "granted", or "ending": granted, and the cluster has announced that it will end it."""
    token: Revision
    """The fencing token of the grant; 0 while it waits."""
    tenant: str
    demand: dict[str, dict[str, int]]
    waited: float
    """Seconds that it has waited, or waited until it was granted."""
    weight: float | None
    """Its current weight; None once it is granted."""
    ahead: int | None
    """How many waiting requests for one of its pools come before it; None once it is granted."""
    reason: str | None
    """Why it waits; None once it is granted."""
    details: dict[str, Any]
    """The figures behind `reason`: what is missing of which resource, or which request is first.

    From `explain` it also has `latest_start`, and in a pool with `share`, `shares`. Once it is granted, `machines` has
    the machine that it got, by pool, if one of its pools has machines.
    """

    @property
    def machines(self) -> dict[str, str]:
        """The machine that it got, by pool; empty for pools without machines."""
        return dict(self.details.get("machines", {})) if self.token else {}

    @property
    def shares(self) -> list[dict[str, Any]]:
        """While it waits in a pool with `share`: the share of its tenant, then of at most 5 tenants before it.

        Each has `tenant`, its dominant `resource` ("" if it holds nothing), `used`, `capacity` and `weight`.
        """
        return list(self.details.get("shares", ()))

    @property
    def starts_within(self) -> float | None:
        """From `explain`: the seconds in which it starts at the latest, if no request arrives and nothing is changed.

        None if run limits give no bound, if it is granted, or if the member is older than 0.3.2.
        """
        wait_ms = self.details.get("latest_start", {}).get("wait_ms")
        return None if wait_ms is None else max(0.0, round(wait_ms / 1000 - self.waited, 3))


def reason_figures(request: PoolRequest) -> dict[str, Any]:
    """The details of a waiting request, without those that are described in sentences."""
    return {name: value for name, value in request.details.items() if name not in ("shares", "latest_start")}


def describe_latest_start(request: PoolRequest) -> str:
    """When a waiting request from `explain` starts at the latest, or why that is unknown. "" if it was not told."""
    latest, seconds = request.details.get("latest_start", {}), request.starts_within
    if seconds is not None:
        sentence = (
            f"It starts in {_rounded_up(seconds)} at the latest, if no new request comes before it, "
            "the pools and run limits stay as they are, and the cluster stays available."
        )
        if 0 < latest["max_wait_ms"] <= latest["wait_ms"]:
            left = _rounded_up(max(0.0, latest["max_wait_ms"] / 1000 - request.waited))
            sentence += f" But it fails in {left} if it still waits then (max_wait)."
        return sentence
    cause = latest.get("unknown")
    if cause == NO_RUN_LIMIT:
        who = "a request in a pool that is linked to its own"
        if "grant" in latest:
            who = f"grant {latest['grant']}"
        elif "waiting" in latest:
            who = f"request {latest['waiting']}, which may start before it,"
        return f"Its latest start is unknown: {who} has no max_run."
    if cause == TOO_MANY_REQUESTS:
        return "Its latest start is unknown: it depends on too many grants and requests."
    return "It does not start unless its pool is changed." if cause == NEVER_STARTS else ""


def _rounded_up(seconds: float) -> str:
    if seconds <= 120:
        return f"{math.ceil(seconds)} s"
    hours, minutes = divmod(math.ceil(seconds / 60), 60)
    return " ".join(f"{count} {unit}" for count, unit in ((hours, "h"), (minutes, "min")) if count)


def describe_shares(request: PoolRequest) -> list[str]:
    """The fair shares behind the place of a waiting request, as sentences. None in a pool without `share`."""
    sentences = []
    for place, share in enumerate(request.shares):
        who = f"Its tenant {share['tenant']!r}" if place == 0 else f"Tenant {share['tenant']!r} comes before it and"
        if share["resource"] and share["capacity"]:
            percent = 100 * share["used"] / share["capacity"]
            sentences.append(
                f"{who} holds {share['used']} of {share['capacity']} {share['resource']} ({percent:.1f}%): "
                f"with weight {share['weight']}, a share of {percent / share['weight']:.1f}%."
            )
        else:
            sentences.append(f"{who} holds nothing: with weight {share['weight']}, a share of 0%.")
    return sentences


def settings_in_ms(settings: Mapping[str, Any]) -> dict[str, Any]:
    """The settings of a pool as the cluster stores them, with times in milliseconds. Raises InvalidRequest."""
    found: dict[str, Any] = {}
    for name, value in settings.items():
        if value is None:
            continue
        if name in _MILLISECONDS:
            found[f"{name}_ms"] = milliseconds(value, name)
        elif name in ("notice", "grace"):  # the cluster stores the notice period under its older name
            notice_ms = milliseconds(value, name)
            if found.setdefault("grace_ms", notice_ms) != notice_ms:
                raise InvalidRequest("grace is the older name of notice: give only one of them")
        elif name in ("quotas", "machines"):
            found[name] = {each: None if amounts is None else dict(amounts) for each, amounts in value.items()}
        else:
            found[name] = dict(value) if isinstance(value, Mapping) else value
    return found


def milliseconds(seconds: float, what: str) -> int:
    """Raises InvalidRequest for a negative or infinite duration; `what` names it in the message."""
    check_duration(seconds, what)
    return round(seconds * 1000)


def _needs_upgrade(what: str, refusal: Unsupported) -> Unsupported:
    return Unsupported(f"{what} raftkv 0.3.2 on all members: {refusal.message}", details=refusal.details)


_USE = ("name", "used", "granted", "waiting", "machines_used")


def pool_info(row: Mapping[str, Any]) -> PoolInfo:
    rest = {name: value for name, value in row.items() if name not in _USE}
    settings = {
        name.removesuffix("_ms"): value / 1000 if name.endswith("_ms") else value for name, value in rest.items()
    }
    if "grace" in settings:
        settings["notice"] = settings["grace"]
    return PoolInfo(row["name"], row["capacity"], row["used"], row["granted"], row["waiting"], settings)


def pool_machines(row: Mapping[str, Any], requests: Sequence[PoolRequest]) -> list[PoolMachine]:
    """The machines of a pool by name, from its row and its granted requests."""
    holders: dict[str | None, list[str]] = {}
    for request in requests:
        holders.setdefault(request.machines.get(row["name"]), []).append(request.id)
    return [
        PoolMachine(name, row["machines"].get(name, {}), used, holders.get(name, []))
        for name, used in sorted(row.get("machines_used", {}).items())
    ]


def first_requests(requests: list[PoolRequest], limit: int | None) -> list[PoolRequest]:
    """Of a queue, the grants and the first `limit` waiting requests (None: all)."""
    return requests if limit is None else requests[: sum(1 for request in requests if request.token) + limit]


def pool_request(row: Mapping[str, Any]) -> PoolRequest:
    weight = row.get("weight_milli")
    machines = {"machines": row["machines"]} if row.get("machines") else {}
    explained = {name: row[name] for name in ("shares", "latest_start") if row.get(name)}
    return PoolRequest(
        row["id"],
        row["state"],
        row["token"],
        row["tenant"],
        row["demand"],
        row["waited_ms"] / 1000,
        None if weight is None else weight / 1000,
        row.get("ahead"),
        row.get("reason"),
        {**row.get("details", machines), **explained},
    )


class AsyncGrant(AsyncHold):
    """A granted request.

    It lasts until `release`, the end of its `with` block, the end of its lease, or until the cluster ends it.
    """

    def __init__(
        self, request_id: str, token: Revision, lease: LeaseHandle, machines: Mapping[str, str], pool: str
    ) -> None:
        super().__init__(lease, {grant_key(request_id): token})
        self.id: str = request_id
        """The id of the request."""
        self.machines: dict[str, str] = dict(machines)
        """The machine of each pool that has machines, by pool."""
        self.machine: str = self.machines.get(pool, "")
        """The machine of the pool that was asked; empty if it has none."""
        self.preempted: asyncio.Event = new_event(lease.kv)
        """An event, set when the grant has reached its `max_run`: the cluster ends it after the pool's `grace`.

        Also set when it is lost.
        """
        self.ending: asyncio.Event = self.preempted
        """The older name of `preempted`."""
        self._ends_at: float | None = None
        self._watch.follow(self._follow())

    @property
    def ends_in(self) -> float | None:
        """Seconds until the cluster ends the grant; None until `preempted` is set."""
        if self.lost.is_set():
            return 0.0
        return None if self._ends_at is None else max(0.0, self._ends_at - lease_clock())

    @property
    def key(self) -> bytes:
        """The key that represents the grant: the grant is lost when it is deleted."""
        return grant_key(self.id)

    async def release(self) -> None:
        """Release the grant. During an outage this is repeated until it succeeds, or the grant ends with its lease.

        Raises NotHeld the second time, and LockLost when it was lost before.
        """
        if not self._is_open:
            raise NotHeld(f"grant {self.id!r} was already released")
        await self._release(waits=True)

    async def _release(self, *, waits: bool) -> None:
        lease = self._lease

        async def attempt(may_have_happened: bool) -> None:
            try:
                await lease.kv._write(pool_requests.release(self.id, self.token), None)
            except (PoolRequestNotFound, FencingTokenStale) as error:
                if not may_have_happened:
                    raise LockLost(f"grant {self.id!r} was lost before it was released: {error.message}") from None

        lease.check_owner()
        try:
            await self._give_up(f"release grant {self.id!r}", attempt, waits=waits)
        except RaftKVError:
            if not self._is_late:  # otherwise it was held to the end of the work, and ends with its lease
                raise
        except BaseException:
            if lease.is_own:
                lease.kept._drop()  # in the background, so that the interruption is not delayed
            raise
        finally:
            self._is_open = False
            if lease.is_own and self._is_late:
                lease.kept._drop()  # the cluster may still be away
            await lease.end()

    async def __aenter__(self) -> "AsyncGrant":
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if not self._is_open:
            return
        try:
            await self._release(waits=not is_interrupt(error))
        except RaftKVError:
            if error is None:  # otherwise the program has to see its own exception
                raise

    async def _follow(self) -> None:
        """Wait on the grant's key and set `preempted` and `lost`, until the grant ends."""
        lease, seen, forever = self._lease, self.token, Deadline(None)
        while not self._watch.is_over:
            try:
                found = await wait_keys(
                    lease.kv, [self.key], until="differs", after=seen, deadline=forever, lease=lease
                )
            except (LockLost, ClientClosed):
                break
            except RaftKVError as error:  # a refused wait says nothing about the grant
                if isinstance(error, PermissionDenied) and await self._has_left_lease():
                    break  # it has ended, and a request in a pool that this user cannot see has its id now
                await pause(lease.kv, min(PAUSE_S, lease.valid_for))
                continue
            kv = found.kvs[0] if found is not None else None
            # A plain put takes the key off the lease, and its value is no record of a grant.
            if kv is None or kv.create_revision != self.token or kv.lease != lease.id:
                break
            seen = kv.mod_revision
            record = json.loads(kv.value)
            if record["state"] == "ending":
                self._ends_at = lease_clock() + record["ends_in_ms"] / 1000
                self.preempted.set()
        if not self._watch.is_over:
            self._watch.lose()  # first: `preempted` alone says that there is time left
            self.preempted.set()

    async def _has_left_lease(self) -> bool:
        try:
            return self.key not in (await self._lease.kv.lease_ttl(self._lease.id, keys=True)).keys
        except RaftKVError:
            return False


def _granted(answer: Answer) -> Granted:
    return answer[2], answer[3] if len(answer) > 3 else {}


class AsyncPool(Remade):
    """A pool of counted resources, such as machines, memory or licences; made by `kv.pool(name)`."""

    def __init__(self, kv: ClientOperations, name: str) -> None:
        check_pool_name(name)
        self._kv = kv
        self._name = name

    async def create(
        self,
        capacity: Amounts | None = None,
        *,
        machines: Mapping[str, Amounts] | None = None,
        threshold: int | None = None,
        age_weight: int | None = None,
        staleness_weight: int | None = None,
        classes: Mapping[str, int] | None = None,
        quotas: Mapping[str, Amounts] | None = None,
        backfill: bool | None = None,
        max_wait: float | None = None,
        max_run: float | None = None,
        notice: float | None = None,
        share: bool | None = None,
        tenant_weights: Mapping[str, int] | None = None,
        weight_max: int | None = None,
        grace: float | None = None,
    ) -> None:
        """Create the pool with so much `capacity` of each resource, or with `machines` that have their own capacity.

        A request gets one of the machines. docs/recipes.md explains the settings.
        Weights are points; `age_weight` and `staleness_weight` are points per hour. `max_wait`, `max_run` and `grace`
        are seconds, and a limit of 0 is none.

        With `share`, among requests of one class the tenant with the smallest dominant share of the pool is next. Its
        share is divided by its entry in `tenant_weights` (1 or more; "*": all others; default 1). With users,
        `weight_max` is the highest `weight` that users other than the pool's administrators may give a request
        (by default 0, but no limit for users with the right for all pools).

        Raises PoolExists, InvalidRequest, or Unsupported if a setting needs newer members.
        """
        settings: dict[str, Any] = {"capacity": capacity, "machines": machines, "threshold": threshold}
        settings |= {"age_weight": age_weight, "staleness_weight": staleness_weight, "classes": classes}
        settings |= {"quotas": quotas, "backfill": backfill, "max_wait": max_wait, "max_run": max_run, "notice": notice}
        settings |= {"share": share, "tenant_weights": tenant_weights, "weight_max": weight_max, "grace": grace}
        await self._configure(settings_in_ms(settings), create=True, replace=False)

    async def set(self, *, replace: bool = False, **settings: Unpack[PoolSettings]) -> None:
        """Change the named settings of `create` in one step, also while the pool is used.

        In `capacity`, `machines`, `classes`, `quotas` and `tenant_weights`, only the named entries and resources
        change. None removes one, and an empty map removes all classes, quotas or weights. With `replace`, each given
        map takes the place of the old one, except that machines which are not named stay.

        No grant ends because its machine was removed, or because of a smaller capacity. Raises PoolNotFound,
        InvalidRequest (also for the removal of something that does not exist), PoolBusy when a pool with grants is to
        get its first machines, or Unsupported if a setting needs newer members.
        """
        notice, grace = settings.get("notice"), settings.get("grace")
        if notice is not None and grace is not None and notice != grace:
            # A program that edits the settings from `info` passes both names. The value that it has changed counts.
            current = (await self.info()).settings["notice"]
            if grace == current:
                settings["grace"] = None
            elif notice == current:
                settings["notice"] = None
        await self._configure(settings_in_ms(settings), create=False, replace=replace)

    async def _configure(self, changes: dict[str, Any], *, create: bool, replace: bool) -> None:
        command = pool_requests.configure(self._name, changes, create=create, replace=replace)
        check_configure(command, None)  # older members cannot check it
        try:
            await self._kv._write(command, None)
        except Unsupported as error:
            # The older commands know none of the new settings. Where those are off, leaving them out changes nothing.
            if changes.pop("share", False) or changes.pop("tenant_weights", None) or "weight_max" in changes:
                raise _needs_upgrade("share, tenant_weights and weight_max need", error) from None
            await self._configure_older(changes, error, create=create, replace=replace)

    async def _configure_older(
        self, changes: dict[str, Any], refusal: Unsupported, *, create: bool, replace: bool
    ) -> None:
        """For members before 0.3.2, which replace whole settings: read the pool, and merge the changes here."""
        current: dict[str, Any] = {}
        if not create and any(changes.get(name) for name in _MAPS):
            try:
                current = await self._row()
            except PermissionDenied:
                if not replace:
                    what = "without `replace`, and without read on raftkv.pools/, this change needs"
                    raise _needs_upgrade(what, refusal) from None
                current = {"machines": {name: {} for name, each in changes.get("machines", {}).items() if each is None}}
        settings = changed_settings(self._name, current, changes, replace=replace)
        machines = settings.pop("machines", None)
        if machines is not None:
            if len(machines) > FIRST_MACHINES_MAX:
                raise _needs_upgrade(f"more than {FIRST_MACHINES_MAX} machines need", refusal)
            machines = {name: machines.get(name) for name in changes["machines"]}
        await self._kv._write(pool_requests.set_pool(self._name, settings, machines, create=create), None)

    async def delete(self) -> None:
        """Delete the pool. Raises PoolNotFound, or PoolBusy while it has grants or waiting requests."""
        await self._kv._write(pool_requests.delete_pool(self._name), None)

    async def info(self) -> PoolInfo:
        """The capacity, the current use and the settings. Raises PoolNotFound."""
        return pool_info(await self._row())

    async def machines(self) -> list[PoolMachine]:
        """The machines with their use, by name. Empty for a pool without machines. Raises PoolNotFound."""
        row = await self._row()
        if not row.get("machines"):
            return []
        return pool_machines(row, await self.queue(limit=0))

    async def _row(self) -> dict[str, Any]:
        for row in await pool_rows(self._kv):
            if row["name"] == self._name:
                return row
        raise PoolNotFound(f"there is no pool {self._name!r}")

    async def queue(self, *, limit: int | None = None) -> list[PoolRequest]:
        """The granted requests, then the waiting ones in order: all, or the first `limit`. Raises PoolNotFound."""
        if limit is not None:
            with suppress(Unsupported):  # members before 0.3.2 can only list all
                answer = await self._kv._read(pool_requests.queue_head(self._name, limit), False, None)
                return [pool_request(row) for row in answer[2]]
        answer = await self._kv._read(pool_requests.queue(self._name), False, None)
        return first_requests([pool_request(row) for row in answer[2]], limit)

    async def explain(self, request_id: str) -> PoolRequest:
        """The state of a request, why it waits, and its latest start. Raises PoolRequestNotFound."""
        return pool_request((await self._kv._read(pool_requests.why(request_id), False, None))[2])

    why = explain
    """The older name of `explain`."""

    @begins_block
    async def acquire(
        self,
        demand: Amounts,
        *,
        also: Mapping[str, Amounts] | None = None,
        avoid: Sequence[str] = (),
        tenant: str = "",
        priority_class: str = "",
        weight: int = 0,
        staleness: float = 0.0,
        max_wait: float = 0.0,
        max_run: float = 0.0,
        timeout: float | None = None,
        ttl: float = TTL_S,
        lease: LiveLease | None = None,
        request_id: str = "",
        klass: str = "",
    ) -> AsyncGrant:
        """Wait for `demand` of this pool, and of other pools (`also`), all granted at once.

        It waits for `timeout` seconds at most (None: no limit; 0: only if it is free now). The request's weight is
        the sum of `weight`, the points of its `priority_class`, and the points for its age and its `staleness`
        (seconds since the data was last processed). `max_wait` and `max_run` (seconds) can only shorten the pool's
        limits. `avoid`: machines that it gets only if no other one is large enough. `ttl`: seconds until the grant ends
        when this process fails. `klass` is the older name of `priority_class`.

        A repeated call with the same `lease` and `request_id` is the same request, from now on with the new weight,
        limits and `avoid`; so another process can take over a grant. The default id is random. All pools share the ids.

        With users, `tenant` is the user or one of its roles, and the default is the one that has a quota, or else the
        user. `weight` is limited by the pool's `weight_max`. Administrators of the pool are free in both.

        The waiting goes on through outages. If the request's own lease is lost meanwhile, the request is made again,
        and its age and `max_wait` count from then. If the caller's `lease` is lost, it raises LockLost.

        Raises NotAcquired when `timeout` or `max_wait` is over, DemandTooLarge, PoolNotFound, PoolRequestExists,
        PermissionDenied or InvalidRequest.
        """
        check_seconds(ttl, "ttl")
        options = {
            "tenant": tenant,
            "class": renamed_argument("priority_class", priority_class, "klass", klass),
            "weight": weight,
            "staleness_ms": milliseconds(staleness, "staleness"),
        }
        options |= {"max_wait_ms": milliseconds(max_wait, "max_wait"), "max_run_ms": milliseconds(max_run, "max_run")}
        if avoid:
            options["avoid"] = list(avoid)
        demands: dict[str, dict[str, int]] = {self._name: dict(demand)}
        demands |= {name: dict(amounts) for name, amounts in (also or {}).items()}
        deadline = Deadline(timeout)
        what = f"a grant of pool {self._name!r}"
        acquire = partial(self._acquire, request_id, demands, options, deadline)
        try:
            return await acquire_on_lease(self._kv, ttl, lease, what, deadline, acquire)
        except RaftKVError as error:
            fail_acquisition(error, what)

    async def _acquire(
        self, request_id: str, demands: Demands, options: dict[str, Any], deadline: Deadline, lease: LeaseHandle
    ) -> AsyncGrant:
        name, may_exist, attempts = request_id or lease.new_name(), False, 0

        async def ask() -> Granted:
            """The cluster takes a request with the same id and lease for the same one."""
            nonlocal may_exist, attempts
            if attempts:
                lease.check()
            was_sent, may_exist, attempts = may_exist, True, attempts + 1
            try:
                is_repeatable = bool(request_id) and not lease.is_own
                return await self._ask(name, lease, demands, options, is_repeatable=is_repeatable)
            except RaftKVError as error:
                may_exist = was_sent or error.may_have_happened
                raise

        try:
            token, machines = await through_outages(self._kv, deadline, lease.what, ask)
            if not token:
                token, machines = await self._wait(name, lease, deadline)
            lease.check()  # it may have expired before the answer arrived
        except BaseException:
            try:
                if may_exist:  # otherwise an earlier request with this id and the caller's lease goes on
                    held = Expiring(lease.valid_for) if lease.is_own else lease
                    with suppress(RaftKVError):  # it ends with its lease at the latest
                        withdraw = partial(self._withdraw, name, lease)
                        await release(self._kv, held, f"withdraw request {name!r}", withdraw, waits=False)
            finally:
                await lease.end()
            raise
        return AsyncGrant(name, token, lease, machines, self._name)

    async def _ask(
        self, name: str, lease: LeaseHandle, demands: Demands, options: dict[str, Any], *, is_repeatable: bool
    ) -> Granted:
        """Request the grant. `is_repeatable`: a request with this id and lease can exist, and gets the new options."""
        request = pool_requests.request(name, lease.id, demands, options)
        if not is_repeatable and "avoid" not in options:
            return _granted(await self._kv._write(request, None))
        try:
            return _granted(await self._kv._write(pool_requests.ask(name, lease.id, demands, options), None))
        except Unsupported:  # members of version 0.1 cannot change a request
            if "avoid" in options:
                raise
            answer = await self._kv._write(request, None)
            waiting = await self._kv.get_kv(request_key(name))
            if waiting is not None and json.loads(waiting.value)["weight"] != options["weight"]:
                raise
            return _granted(answer)

    async def release(self, request_id: str, token: Revision = 0) -> None:
        """Release the grant of any client by its id and token, or withdraw a waiting request (token 0).

        With users, only its owner and the administrators of its pools may. Raises PoolRequestNotFound,
        PermissionDenied, or FencingTokenStale when the grant has another token.
        """
        await self._kv._write(pool_requests.release(request_id, token), None)

    async def _wait(self, name: str, lease: LeaseHandle, deadline: Deadline) -> Granted:
        """Wait for the grant. Raises NotAcquired and LockLost."""
        if await wait_keys(self._kv, [request_key(name)], until="deleted", deadline=deadline, lease=lease) is None:
            raise NotAcquired(f"request {name!r} was not granted within the timeout", details={"id": name})
        return await through_outages(self._kv, deadline, lease.what, partial(self._read_grant, name, lease))

    async def _read_grant(self, name: str, lease: LeaseHandle) -> Granted:
        """The grant of a request that does not wait any more. Raises NotAcquired and LockLost."""
        kv = await self._kv.get_kv(grant_key(name))
        if kv is None or kv.lease != lease.id:
            lease.check()
            try:
                await self._kv.lease_keep_alive_once(lease.id)
            except LeaseNotFound:  # the client would learn it only with its next renewal
                raise LockLost(f"{lease.what}: its lease has ended") from None
            raise NotAcquired(f"request {name!r} exceeded its max_wait, or was withdrawn", details={"id": name})
        return kv.create_revision, json.loads(kv.value).get("machines", {})

    async def _withdraw(self, name: str, lease: LeaseHandle) -> None:
        """End what this call has requested. All pools share the ids, so another request can have the same one."""
        if lease.is_own:
            try:
                await self._kv.lease_revoke(lease.id, timeout=WITHDRAW_S)  # ends its request, and no other one
                return
            except PermissionDenied:
                pass  # a release takes fewer permissions
        # The request with this lease may wait, or was granted.
        waiting = await self._kv.get_kv(request_key(name))
        if waiting is not None and waiting.lease == lease.id:
            with suppress(FencingTokenStale):  # it was granted since the read
                await self._kv._write(pool_requests.release(name), WITHDRAW_S)
                return
        granted = await self._kv.get_kv(grant_key(name))
        if granted is not None and granted.lease == lease.id:
            await self._kv._write(pool_requests.release(name, granted.create_revision), WITHDRAW_S)


async def pool_rows(kv: ClientOperations) -> list[dict[str, Any]]:
    """All pools by name, as the cluster tells them."""
    rows: list[dict[str, Any]] = (await kv._read(pool_requests.pools(), False, None))[2]
    return rows


async def list_pools(kv: ClientOperations) -> list[PoolInfo]:
    """All pools, by name."""
    return [pool_info(row) for row in await pool_rows(kv)]


async def list_requests(kv: ClientOperations) -> list[PoolRequest]:
    """The requests of all pools: the granted ones, then the waiting ones in order."""
    return [pool_request(row) for row in (await kv._read(pool_requests.queue(), False, None))[2]]
