"""`raftkv barrier close|open|wait|meet NAME`: barriers for scripts.

`close`, `open` and `wait` use a simple barrier. `meet` uses a double barrier, at which participants wait for each
other.
"""

from contextlib import suppress

from raftkv.errors import NotHeld
from raftkv_cli.call import Call
from raftkv_cli.client_log import warnings_on_stderr
from raftkv_cli.holding import LEFTOVERS, run_command
from raftkv_cli.spec import Action, Argument, Verb, integer_at_least
from raftkv_cli.waiting import CONFLICT, VERBOSE, WAIT, wait_to_acquire


def close(call: Call) -> None:
    call.client.barrier(call.key("NAME")).close()
    call.show_ok()


def open_(call: Call) -> None:
    was_closed = call.client.barrier(call.key("NAME")).open()
    call.show({"ok": True, "was_closed": was_closed}, "OK" if was_closed else "it was open")


def wait(call: Call) -> None:
    call.opened.enter_context(warnings_on_stderr(call.verb))
    call.client.barrier(call.key("NAME")).wait(call.options.get("--wait"))


def meet(call: Call) -> int | None:
    count, name = call.argument("COUNT", integer_at_least(1)), call.key("NAME")
    point = call.client.double_barrier(name, count)

    def describe() -> str:
        return (
            f"waiting at barrier {call.arguments['NAME']}: {call.client.count(name + b'/m/')} of {count} have arrived"
        )

    try:
        wait_to_acquire(call, name, point.enter, describe)
        return run_command(call, point, {}).code if call.rest else None
    finally:
        with suppress(NotHeld):  # the barrier was never entered if some participants did not arrive
            point.leave(call.options.get("--wait"))


ACTIONS = {
    "close": Action(close, ("NAME",)),
    "open": Action(open_, ("NAME",)),
    "wait": Action(wait, ("NAME",), options=("--wait", CONFLICT.name)),
    "meet": Action(
        meet, ("NAME", "COUNT"), options=("--wait", CONFLICT.name, "--verbose", LEFTOVERS.name), command=True
    ),
}

VERB = Verb(
    description=(
        "close NAME closes a barrier, open NAME opens it, wait NAME waits until it is open (exit code 4 if it is "
        "still closed after --wait). meet NAME COUNT waits until COUNT participants have arrived, "
        "runs COMMAND if there is one, and waits until all participants have finished."
    ),
    actions=ACTIONS,
    arguments=(
        Argument("ACTION", "close, open, wait or meet"),
        Argument("NAME", "name of the barrier", required=False),
        Argument("VALUE", "meet: number of participants", required=False),
    ),
    options=(
        WAIT.of("wait, meet"),
        CONFLICT,
        VERBOSE,
        LEFTOVERS.of("meet"),
    ),
    examples=(
        ("raftkv barrier close maintenance", "scripts that wait for it are blocked"),
        ("raftkv barrier wait maintenance && ./start", "start as soon as it is open"),
        ("raftkv barrier meet start 4 -- ./worker", "four workers start together"),
    ),
    writes=True,
    takes_command=True,
)
