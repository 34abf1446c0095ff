"""`raftkv elect NAME [VALUE]`: campaigns, then leads until Ctrl-C or while a command runs.

`--listen` and `--leader` show the leader.
"""

import os
from functools import partial

from raftkv.api.blocking.election import Election
from raftkv.client.recipes.base.owners import process_name
from raftkv.locks.election import Leader
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.holds.breaking import break_hold
from raftkv_cli.holds.holding import HoldingVerb, ttl_of
from raftkv_cli.output import named_bytes, readable
from raftkv_cli.signals import while_output_is_read
from raftkv_cli.spec import Argument, Option, UsageError, Verb

LEAD = HoldingVerb("RAFTKV_ELECTION", "leadership", "another candidate can win")


def run(call: Call) -> int | None:
    name = call.key("NAME")
    if "--break" in call.options:
        if call.flag("--listen") or call.flag("--leader") or "VALUE" in call.arguments:
            raise UsageError("--break cannot be combined with VALUE, --listen or --leader")
        return break_hold(call)
    if call.flag("--listen") or call.flag("--leader"):
        if call.rest or "VALUE" in call.arguments:
            raise UsageError("--listen and --leader cannot be combined with VALUE or a command")
        return show_leader(call, call.client.election(name))
    value = os.fsencode(call.arguments.get("VALUE", process_name()))
    election = call.client.election(name, ttl=ttl_of(call))

    def describe() -> str:
        leader = election.leader()
        now = readable(leader.value) if leader else "nobody"
        return f"waiting to become the leader of {call.arguments['NAME']}, now {now}"

    campaign = partial(election.campaign, value)
    return LEAD.run(call, election, "the leadership", campaign, election.resign, describe)


def show_leader(call: Call, election: Election) -> int:
    if call.flag("--listen"):
        with while_output_is_read():
            for leader in election.observe():
                show(call, leader)
    leader_now = election.leader()
    if leader_now is None:
        return exit_codes.NOT_FOUND
    show(call, leader_now)
    return exit_codes.OK


def show(call: Call, leader: Leader) -> None:
    document = {**named_bytes("key", leader.key), **named_bytes("value", leader.value), "token": leader.token}
    call.show(document, leader.value + b"\n")


VERB = Verb(
    description=(
        "Campaigns in the election NAME and publishes VALUE when elected (default host:pid). "
        "Leads while COMMAND runs; without COMMAND it prints the fencing token and leads until Ctrl-C. "
        "If leadership is lost, COMMAND is terminated and the exit code is 1. Exit code 4: not elected within --wait. "
        "COMMAND gets RAFTKV_ELECTION_NAME, RAFTKV_ELECTION_KEY and RAFTKV_ELECTION_TOKEN in its environment."
    ),
    run=run,
    arguments=(
        Argument("NAME", "the election"),
        Argument("VALUE", "the value that the leader publishes (default host:pid)", required=False),
    ),
    options=(
        *LEAD.options,
        Option("--listen", "print the current leader's value, and each new one, until Ctrl-C"),
        Option("--leader", "print the current leader's value; exit code 3 if there is no leader"),
    ),
    examples=(
        ("raftkv elect scheduler host-a -- ./scheduler", "one scheduler at a time; if it fails, another takes over"),
        ("raftkv elect scheduler --leader", "which one leads?"),
        ("raftkv elect scheduler --break 41", "depose a leader that hangs, by the token of --leader -o json"),
    ),
    writes=True,
    takes_command=True,
)
