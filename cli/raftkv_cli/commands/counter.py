"""`raftkv counter NAME [DELTA]`: increments a counter and prints it.

A call counts once, even if the client had to retry it.
"""

from raftkv_cli import exit_codes
from raftkv_cli.connect import key_bytes, open_client
from raftkv_cli.output import write_json, write_line
from raftkv_cli.spec import Argument, Call, Option, UsageError, Verb, integer_at_least

INT64_MAX = 2**63 - 1


def run(call: Call) -> int:
    text = call.arguments.get("DELTA")
    if text is not None and "--set" in call.options:
        raise UsageError("DELTA and --set exclude each other")
    with open_client(call.settings) as client:
        counter = client.counter(key_bytes(call.arguments["NAME"], "NAME"))
        if "--set" in call.options:
            number = call.number("--set")
            counter.set(number)
        elif text is None:
            number = counter.value()
        else:
            number = counter.add(delta_of(text))
    if call.output == "json":
        write_json({"value": number})
    else:
        write_line(str(number))
    return exit_codes.OK


def delta_of(text: str) -> int:
    try:
        return integer_at_least(-INT64_MAX - 1)(text.removeprefix("+"))
    except ValueError as error:
        raise UsageError(f"DELTA {text!r} {error}") from None


VERB = Verb(
    description="Adds DELTA, which can be negative, to the counter NAME and prints the new value. Without DELTA it prints the current value.",
    run=run,
    arguments=(Argument("NAME", "name of the counter"), Argument("DELTA", "the number to add", required=False)),
    options=(Option("--set", "set the counter to this value", "NUMBER", convert=integer_at_least(-INT64_MAX - 1)),),
    examples=(("raftkv counter builds 1", "prints a unique build number"),),
    writes=True,
)
