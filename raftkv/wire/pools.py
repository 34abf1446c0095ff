"""The commands of scheduling pools: their operation numbers and their stateless validation.

admin_layouts.py names the fields of the commands and answers, and rows.py those of the maps that reads return.

Amounts, weights and times are integers, so that every member computes the same result. Weights are in points, or in
points per hour if they depend on time.
"""

import re
from typing import Any, Callable, Final, Mapping, Sequence

from raftkv.errors import InvalidRequest
from raftkv.wire import users

POOL_SET: Final = 10
POOL_DELETE: Final = 11
POOL_REQUEST: Final = 12
POOL_RELEASE: Final = 13
POOL_SET_MACHINES: Final = 14
POOL_ASK: Final = 15
POOL_CONFIGURE: Final = 43
POOL_ASK_EXTENDED: Final = 44
POOL_TICK: Final = 48
POOLS: Final = 80
POOL_QUEUE: Final = 81
POOL_WHY: Final = 82
POOL_QUEUE_HEAD: Final = 83

POOL_WRITES: Final = frozenset(
    {POOL_SET, POOL_DELETE, POOL_REQUEST, POOL_RELEASE, POOL_SET_MACHINES, POOL_ASK, POOL_CONFIGURE, POOL_ASK_EXTENDED}
)
POOL_READS: Final = frozenset({POOLS, POOL_QUEUE, POOL_WHY, POOL_QUEUE_HEAD})

# Why a request for resources waits. Each value is the cause's code on the wire, though it reads like a phrase: members
# of all releases send it, and clients compare it for equality. So none may be reworded.
FITS: Final = "granted now"
TOO_LARGE: Final = "larger than the pool"
BELOW_THRESHOLD: Final = "below the threshold"
OVER_QUOTA: Final = "over the quota of its tenant"
BEHIND_OWN: Final = "behind an earlier request of its tenant"
HEAD: Final = "first in line, does not fit yet"
BEHIND: Final = "behind another one"
# A request that waits for one of these causes does not keep the pool from other tenants (store/pools/schedule.py).
PASSED_OVER: Final = (OVER_QUOTA, BEHIND_OWN, BELOW_THRESHOLD)

# These codes say why no upper bound on a request's waiting time (`latest_start`) can be given.
NO_RUN_LIMIT: Final = "no_run_limit"
TOO_MANY_REQUESTS: Final = "too_many_requests"
NEVER_STARTS: Final = "never_starts"

CREATE: Final = 1
REPLACE: Final = 2

KEY_PREFIX: Final = b"raftkv.pools/"
REQUEST_PREFIX: Final = KEY_PREFIX + b"r/"
GRANT_PREFIX: Final = KEY_PREFIX + b"g/"

RESOURCES_MAX: Final = 16
POOLS_PER_REQUEST_MAX: Final = 16
NAMES_MAX: Final = 1_000
MACHINES_MAX: Final = 2_000
# This limit applies to POOL_SET_MACHINES and POOL_ASK, and to all pools in a store of FIRST_FORMAT (versions.py).
FIRST_MACHINES_MAX: Final = 500
AMOUNT_MAX: Final = 2**53
WEIGHT_MAX: Final = 10**9
DURATION_MS_MAX: Final = 10 * 365 * 24 * 3_600_000

_SERIALIZABLE: Final = 1  # This repeats SERIALIZABLE of commands.py, to avoid a circular import.
_NAME: Final = re.compile(r"[A-Za-z0-9_.:@+-]{1,64}\Z")
_ID: Final = re.compile(r"[A-Za-z0-9_.:@+/-]{1,128}\Z")

Bounds = Any  # The `bounds` argument is a Limits or a Settings object. The pool checks ignore it.


def pool_key(name: str) -> bytes:
    """A key used only in permission checks: its writers may administer the pool, and its readers may see the pool."""
    return KEY_PREFIX + b"p/" + name.encode()


def use_key(name: str) -> bytes:
    """The key whose write permission allows using the pool. It is never stored."""
    return KEY_PREFIX + b"u/" + name.encode()


def request_key(request_id: str) -> bytes:
    """The key that exists while a request waits for resources of a pool. It is attached to the request's lease."""
    return REQUEST_PREFIX + request_id.encode()


def grant_key(request_id: str) -> bytes:
    """The key that exists while a request holds resources of a pool. Its create revision is the fencing token."""
    return GRANT_PREFIX + request_id.encode()


def permission_key(key: bytes) -> bytes:
    """The key on which a user needs write permission to keep alive a lease that has `key` attached.

    This is usually `key` itself. For the key of a waiting pool request, it is the key that the request gets once it is
    granted. So one permission covers both waiting for resources and holding them.
    """
    return GRANT_PREFIX + key.removeprefix(REQUEST_PREFIX) if key.startswith(REQUEST_PREFIX) else key


def _amount(value: Any, what: str, least: int, most: int) -> None:
    if type(value) is not int or not least <= value <= most:
        raise InvalidRequest(f"{what} must be a whole number between {least} and {most}, not {value!r}")


def _name(value: Any, what: str) -> None:
    if type(value) is not str or not _NAME.match(value):
        raise InvalidRequest(f"{what} must be a name of 1 to 64 letters, digits and _.:@+-, not {value!r}")


def _amounts(value: Any, what: str, least: int) -> None:
    if type(value) is not dict or not 0 < len(value) <= RESOURCES_MAX:
        raise InvalidRequest(f"{what} must have 1 to {RESOURCES_MAX} resources")
    for resource, amount in value.items():
        _name(resource, "a resource")
        _amount(amount, f"{what}, {resource}", least, AMOUNT_MAX)


def _check_capacity(value: Any) -> None:
    _amounts(value, "the capacity", 0)


def _check_classes(value: Any) -> None:
    if type(value) is not dict or len(value) > NAMES_MAX:
        raise InvalidRequest(f"a pool can have at most {NAMES_MAX} classes")
    for name, weight in value.items():
        _name(name, "a class")
        _amount(weight, f"the weight of class {name}", 0, WEIGHT_MAX)


def _check_quotas(value: Any) -> None:
    if type(value) is not dict or len(value) > NAMES_MAX:
        raise InvalidRequest(f"a pool can have at most {NAMES_MAX} quotas")
    for tenant, amounts in value.items():
        if tenant != "*":
            _name(tenant, "a tenant")
        _amounts(amounts, f"the quota of {tenant}", 0)


def _check_tenant_weights(value: Any) -> None:
    if type(value) is not dict or len(value) > NAMES_MAX:
        raise InvalidRequest(f"a pool can have at most {NAMES_MAX} weights of tenants")
    for tenant, weight in value.items():
        if tenant != "*":
            _name(tenant, "a tenant")
        _amount(weight, f"the weight of tenant {tenant}", 1, WEIGHT_MAX)


def _switch(what: str) -> Callable[[Any], None]:
    def check(value: Any) -> None:
        if type(value) is not bool:
            raise InvalidRequest(f"{what} must be on or off")

    return check


def _weight(what: str) -> Callable[[Any], None]:
    return lambda value: _amount(value, what, 0, WEIGHT_MAX)


def _duration(what: str) -> Callable[[Any], None]:
    return lambda value: _amount(value, f"{what} in ms", 0, DURATION_MS_MAX)


def _text(what: str) -> Callable[[Any], None]:
    def check(value: Any) -> None:
        if value != "":
            _name(value, what)

    return check


def _check_machines(value: Any, most: int = FIRST_MACHINES_MAX) -> None:
    if type(value) is not dict or not 0 < len(value) <= most:
        raise InvalidRequest(f"a pool with machines has 1 to {most} of them")
    for name, amounts in value.items():
        _name(name, "a machine")
        if amounts is not None:
            _amounts(amounts, f"the capacity of machine {name}", 0)


def _check_avoid(value: Any, most: int = FIRST_MACHINES_MAX) -> None:
    if type(value) is not list or len(value) > most:
        raise InvalidRequest(f"a request can avoid at most {most} machines")
    for name in value:
        _name(name, "a machine")


def _check_user(value: Any) -> None:
    if type(value) is not str or not 0 < len(value) <= users.NAME_BYTES_MAX:
        raise InvalidRequest(f"for_user must be the name of a user, of at most {users.NAME_BYTES_MAX} characters")


SETTINGS: Final[Mapping[str, Callable[[Any], None]]] = {
    "capacity": _check_capacity,
    "threshold": _weight("the threshold"),
    "age_weight": _weight("the weight of age"),
    "staleness_weight": _weight("the weight of staleness"),
    "classes": _check_classes,
    "quotas": _check_quotas,
    "backfill": _switch("backfill"),
    "max_wait_ms": _duration("the longest wait"),
    "max_run_ms": _duration("the longest run"),
    "grace_ms": _duration("the grace"),
}
_SETTINGS_WITH_MACHINES: Final = {name: check for name, check in SETTINGS.items() if name != "capacity"}
_CONFIGURED: Final[Mapping[str, Callable[[Any], None]]] = {
    **SETTINGS,
    "machines": lambda value: _check_machines(value, MACHINES_MAX),
    "share": _switch("share"),
    "tenant_weights": _check_tenant_weights,
    "weight_max": _weight("the highest weight"),
}
OPTIONS: Final[Mapping[str, Callable[[Any], None]]] = {
    "tenant": _text("the tenant"),
    "class": _text("the class"),
    "weight": _weight("the weight"),
    "staleness_ms": _duration("the staleness"),
    "max_wait_ms": _duration("the longest wait"),
    "max_run_ms": _duration("the longest run"),
}
OPTIONS_OF_ASK: Final = {**OPTIONS, "avoid": _check_avoid}
_OPTIONS_BY_COMMAND: Final[Mapping[int, Mapping[str, Callable[[Any], None]]]] = {
    POOL_REQUEST: OPTIONS,
    POOL_ASK: OPTIONS_OF_ASK,
    POOL_ASK_EXTENDED: {
        **OPTIONS,
        "avoid": lambda value: _check_avoid(value, MACHINES_MAX),
        "for_user": _check_user,
        "restart": _switch("restart"),
    },
}


def _check_map(value: Any, known: Mapping[str, Callable[[Any], None]], what: str) -> None:
    if type(value) is not dict:
        raise InvalidRequest(f"{what} must be a map")
    for name, item in value.items():
        check = known.get(name) if type(name) is str else None
        if check is None:
            raise InvalidRequest(f"{what}: {name!r} must be one of {', '.join(known)}")
        check(item)


def check_pool_name(name: Any) -> None:
    """Raises InvalidRequest unless `name` is a valid pool name."""
    _name(name, "a pool")


def check_request_id(request_id: Any) -> None:
    """Raises InvalidRequest unless `request_id` is a valid id for a request to a pool."""
    if type(request_id) is not str or not _ID.match(request_id):
        raise InvalidRequest(f"a request id must have 1 to 128 letters, digits and _.:@+/-, not {request_id!r}")


def _check_set(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, pool, flags, settings = _fields(command, 5)  # PoolSetCommand
    check_pool_name(pool)
    if type(flags) is not int or flags & ~CREATE:
        raise InvalidRequest("POOL_SET has unknown flags")
    _check_map(settings, SETTINGS, "the settings of a pool")
    if flags & CREATE and "capacity" not in settings:
        raise InvalidRequest("a new pool needs a capacity")
    return 0


def _check_set_machines(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, pool, flags, settings, machines = _fields(command, 6)  # PoolMachinesCommand
    check_pool_name(pool)
    if type(flags) is not int or flags & ~CREATE:
        raise InvalidRequest("POOL_SET_MACHINES has unknown flags")
    _check_map(settings, _SETTINGS_WITH_MACHINES, "the settings of a pool with machines")
    _check_machines(machines)
    return 0


def check_configured(settings: Any) -> None:
    """Check a pool's settings after a change was merged in, so None ("remove") is invalid. Raises InvalidRequest."""
    _check_map(settings, _CONFIGURED, "the settings of a pool")


def check_configure(command: Sequence[Any], bounds: Bounds) -> int:
    """Raises InvalidRequest if a POOL_CONFIGURE command is malformed."""
    _, _, pool, flags, settings = _fields(command, 5)  # PoolSetCommand
    check_pool_name(pool)
    if type(flags) is not int or flags & ~(CREATE | REPLACE):
        raise InvalidRequest("POOL_CONFIGURE has unknown flags")
    if type(settings) is not dict:
        raise InvalidRequest("the settings of a pool must be a map")
    check_configured({setting: _without_removals(setting, value) for setting, value in settings.items()})
    if "capacity" in settings and "machines" in settings:
        raise InvalidRequest("a pool has a capacity or machines: with machines, its capacity is the sum of theirs")
    if flags & CREATE and "capacity" not in settings and "machines" not in settings:
        raise InvalidRequest("a new pool needs a capacity")
    return 0


def _without_removals(setting: Any, value: Any) -> Any:
    """Replace each removal (None) in a change with a valid dummy value, so that names and size can be checked."""
    if type(value) is not dict:
        return value
    if setting in ("quotas", "machines"):
        return {name: {"any": 1} if item is None else _without_removals("", item) for name, item in value.items()}
    return {name: 1 if item is None else item for name, item in value.items()}


def _check_delete(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, name = _fields(command, 3)  # NamedCommand
    check_pool_name(name)
    return 0


def _check_request(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, request_id, lease, demand, options = _fields(command, 6)  # PoolRequestCommand
    check_request_id(request_id)
    if type(lease) is not int or not 0 < abs(lease) < 2**63:
        raise InvalidRequest("a request needs the id of a lease, a 64-bit integer other than 0")
    if type(demand) is not dict or not 0 < len(demand) <= POOLS_PER_REQUEST_MAX:
        raise InvalidRequest(f"a request must name 1 to {POOLS_PER_REQUEST_MAX} pools")
    for pool, amounts in demand.items():
        check_pool_name(pool)
        _amounts(amounts, f"the demand for {pool}", 1)
    _check_map(options, _OPTIONS_BY_COMMAND[command[0]], "the options of a request")
    return 0


def _check_release(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, request_id, token = _fields(command, 4)  # PoolReleaseCommand
    check_request_id(request_id)
    _amount(token, "the token", 0, 2**63 - 1)
    return 0


def _check_list(command: Sequence[Any], bounds: Bounds) -> int:
    return _read(_fields(command, 2))


def _check_queue(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, pool = _fields(command, 3)  # PoolQueueCommand
    if pool != "":
        check_pool_name(pool)
    return _read(command)


def _check_queue_head(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, pool, waiting_max = _fields(command, 4)  # PoolQueueCommand
    _amount(waiting_max, "the limit", 0, AMOUNT_MAX)
    check_pool_name(pool)
    return _read(command)


def _check_why(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, name = _fields(command, 3)  # NamedCommand
    check_request_id(name)
    return _read(command)


POOL_CHECKS: Final[dict[int, Callable[[Sequence[Any], Bounds], int]]] = {
    POOL_SET: _check_set,
    POOL_DELETE: _check_delete,
    POOL_REQUEST: _check_request,
    POOL_RELEASE: _check_release,
    POOL_SET_MACHINES: _check_set_machines,
    POOL_ASK: _check_request,
    POOL_CONFIGURE: check_configure,
    POOL_ASK_EXTENDED: _check_request,
    POOL_QUEUE_HEAD: _check_queue_head,
    POOLS: _check_list,
    POOL_QUEUE: _check_queue,
    POOL_WHY: _check_why,
}


def _fields(command: Sequence[Any], count: int) -> Sequence[Any]:
    if len(command) != count:
        raise InvalidRequest(f"operation {command[0]} has {count} items, not {len(command)}")
    return command


def _read(command: Sequence[Any]) -> int:
    if command[1] & ~_SERIALIZABLE:
        raise InvalidRequest("the read has unknown flags")
    return 0
