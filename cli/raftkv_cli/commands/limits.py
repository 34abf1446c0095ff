"""`raftkv limits [set NAME=VALUE ...]`: shows the limits of the cluster, and changes them while it runs."""

from typing import Sequence

from raftkv.common.limits import DEFAULT_LIMITS, DOCUMENTED, show_limit
from raftkv.errors import InvalidRequest
from raftkv.server.config.settings import BY_NAME, LIMITS_PREFIX
from raftkv.wire.limit_changes import RULES, check_name
from raftkv_cli.call import Call
from raftkv_cli.connection.connect import require_raftkv
from raftkv_cli.converters import converted
from raftkv_cli.parsing.parse import suggestion
from raftkv_cli.spec import Action, Argument, UsageError, Verb

HEADINGS = ("name", "value", "default", "change with", "bounds")
CHANGE_WITH = {"cluster": "limits set", "member": "each member's [limits]"}


def set_(call: Call) -> None:
    changes = read_changes(call.rest)
    require_raftkv(call.settings, "limits", "the flags of each etcd member")
    call.client.limits_set(changes)
    call.show_ok()


def show(call: Call) -> None:
    require_raftkv(call.settings, "limits", "the flags of each etcd member")
    values = call.client.limits()
    # Per-member limits can differ between members, so no value is shown for them.
    known = [(name, values[name], "cluster", rule.meaning) for name, rule in RULES.items()]
    own = [(name, None, "member", text.partition(";")[0]) for name, text in DOCUMENTED.items() if name not in RULES]
    document = [
        {"name": name, "value": value, "default": getattr(DEFAULT_LIMITS, name), "scope": scope, "bounds": bounds}
        for name, value, scope, bounds in (*known, *own)
    ]
    rows = [
        (name, shown(name, value), shown(name, getattr(DEFAULT_LIMITS, name)), CHANGE_WITH[scope], bounds)
        for name, value, scope, bounds in (*known, *own)
    ]
    call.show(document, [show_limit(name, values[name]) for name in RULES], table=(HEADINGS, rows))


def shown(name: str, value: int | None) -> str:
    return "per member" if value is None else show_limit(name, value).partition("=")[2]


def read_changes(words: Sequence[str]) -> dict[str, int]:
    """Converts NAME=VALUE words as the configuration converts its values. Raises UsageError."""
    changes = {}
    for word in words:
        name, equals, text = word.removeprefix(LIMITS_PREFIX).partition("=")
        if LIMITS_PREFIX + name not in BY_NAME:
            raise UsageError(f"there is no limit {name!r} (`raftkv limits` lists them){suggestion(name, RULES)}")
        try:
            check_name(name)
        except InvalidRequest as error:
            raise UsageError(error.message) from None
        if not equals:
            raise UsageError(f"{name} has no value: write {name}=VALUE")
        if name in changes:
            raise UsageError(f"{name} is given twice")
        changes[name] = converted(name, text, BY_NAME[LIMITS_PREFIX + name].read)
    return changes


SET = Action(
    set_,
    "change limits of the running cluster, all or none",
    (Argument("NAME=VALUE", "a limit and its new value, such as txn_operations_max=1000", repeats=True),),
    description=(
        "This needs the role root. Sizes are bytes, or a number with KiB, MiB or GiB; times are milliseconds. Limits "
        "of each member, such as quota_bytes, are set in its configuration."
    ),
    examples=(
        ("raftkv limits set txn_operations_max=1000", "allows larger transactions"),
        ("raftkv limits set value_bytes_max=4MiB request_bytes_max=5MiB", "a value must fit into a request"),
    ),
)

VERB = Verb(
    run=show,
    description="Without ACTION, prints each limit with its value, its default and what it bounds.",
    actions={"set": SET},
    examples=(("raftkv limits", "shows all limits"),),
    writes=True,
    default_output="table",
)
