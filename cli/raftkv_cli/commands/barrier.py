"""`raftkv barrier close|open|wait|meet NAME`: barriers for scripts.

`close`, `open` and `wait` use a simple barrier. `meet` uses a double barrier, at which participants wait for each
other.
"""

from contextlib import suppress

from raftkv.errors import NotHeld
from raftkv_cli.call import Call
from raftkv_cli.client_log import warnings_on_stderr
from raftkv_cli.holds.holding import leftovers_option, rules_of, run_command
from raftkv_cli.holds.waiting import CONFLICT, VERBOSE, WAIT, wait_to_acquire
from raftkv_cli.spec import Action, Argument, Verb, integer_at_least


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
        return run_command(call, point, {}, rules=rules_of(call)).code if call.rest else None
    finally:
        with suppress(NotHeld):  # the barrier was never entered if some participants did not arrive
            point.leave(call.options.get("--wait"))


NAME = Argument("NAME", "name of the barrier")
ACTIONS = {
    "close": Action(
        close,
        "close a barrier",
        (NAME,),
        examples=(("raftkv barrier close maintenance", "scripts that wait for it are blocked"),),
    ),
    "open": Action(
        open_,
        "open a barrier",
        (NAME,),
        examples=(("raftkv barrier open maintenance", "the scripts that wait for it go on"),),
    ),
    "wait": Action(
        wait,
        "wait until a barrier is open",
        (NAME,),
        (WAIT, CONFLICT),
        "Exit code 4: it is still closed after --wait.",
        examples=(("raftkv barrier wait maintenance && ./start.sh", "starts as soon as it is open"),),
    ),
    "meet": Action(
        meet,
        "wait until all participants have arrived",
        (NAME, Argument("COUNT", "number of participants")),
        (WAIT, CONFLICT, VERBOSE, leftovers_option("keep")),
        "Then run COMMAND if there is one, and wait until all participants have finished.",
        examples=(("raftkv barrier meet start 2 -- ./start.sh", "two workers that run this start together"),),
        takes_command=True,
    ),
}

VERB = Verb(actions=ACTIONS, writes=True)
