"""`raftkv counter NAME [DELTA]`: increments a counter and prints it.

A call counts once, even if the client had to retry it.
"""

from raftkv_cli.call import Call
from raftkv_cli.spec import Argument, Option, UsageError, Verb, integer_at_least

INT64 = integer_at_least(-(2**63))


def run(call: Call) -> None:
    if "DELTA" in call.arguments and "--set" in call.options:
        raise UsageError("DELTA and --set exclude each other")
    counter = call.client.counter(call.key("NAME"))
    if "--set" in call.options:
        number = call.number("--set")
        counter.set(number)
    elif "DELTA" in call.arguments:
        number = counter.add(call.argument("DELTA", lambda text: INT64(text.removeprefix("+"))))
    else:
        number = counter.value()
    call.show({"value": number}, str(number))


VERB = Verb(
    description=(
        "Adds DELTA, which can be negative, to the counter NAME and prints the new value. "
        "Without DELTA it prints the current value."
    ),
    run=run,
    arguments=(Argument("NAME", "name of the counter"), Argument("DELTA", "the number to add", required=False)),
    options=(Option("--set", "set the counter to this value", "NUMBER", convert=INT64),),
    examples=(("raftkv counter builds 1", "prints a unique build number"),),
    writes=True,
)
