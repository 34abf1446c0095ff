"""`raftkv member list|add|remove|promote|demote|replace`: the members of the cluster and their votes.

One command is one membership change, also with several names (joint consensus).
"""

from typing import Callable

from raftkv.client.client_blocking import Client
from raftkv_cli import exit_codes
from raftkv_cli.actions import print_ok
from raftkv_cli.connect import open_client
from raftkv_cli.output import write_json, write_line, write_table
from raftkv_cli.spec import Argument, Call, Option, UsageError, Verb, split_list

COLUMNS = ("name", "id", "role", "address", "peer_address")


def run(call: Call) -> int:
    action = call.arguments["ACTION"]
    handler, fewest, most, usage = ACTIONS.get(action, (None, 0, 0, ""))
    if handler is None:
        raise UsageError(f"{action!r} is not one of {', '.join(ACTIONS)}")
    words = [call.arguments[name] for name in NAMES if name in call.arguments]
    if not fewest <= len(words) <= most:
        raise UsageError(f"member {action} takes {usage or 'no arguments'}")
    with open_client(call.settings) as client:
        return handler(call, client, words)


def _list(call: Call, client: Client, words: list[str]) -> int:
    rows = [
        {
            "name": member.name,
            "id": member.id,
            "id_text": str(member.id),
            "role": "voter" if member.voter else "learner" if member.learner else "announced",
            "address": member.address,
            "peer_address": member.peer_address,
        }
        for member in sorted(client.members(), key=lambda member: member.name)
    ]
    if call.output == "json":
        write_json(rows)
    else:
        write_table(COLUMNS, [tuple(str(row[column]) for column in COLUMNS) for row in rows])
    return exit_codes.OK


def _add(call: Call, client: Client, words: list[str]) -> int:
    name, peer_address = words
    member_id = client.member_add(name, peer_address, learner=call.flag("--learner"))
    if call.output == "json":
        write_json({"name": name, "id": member_id, "peer_address": peer_address})
    else:
        write_line(f"{name} {member_id}")
    return exit_codes.OK


def _remove(call: Call, client: Client, words: list[str]) -> int:
    client.member_remove(*words, force=call.flag("--force"))
    return print_ok(call)


def _promote(call: Call, client: Client, words: list[str]) -> int:
    client.member_change(promote=words, force=call.flag("--force"))
    return print_ok(call)


def _demote(call: Call, client: Client, words: list[str]) -> int:
    client.member_change(demote=words, force=call.flag("--force"))
    return print_ok(call)


def _replace(call: Call, client: Client, words: list[str]) -> int:
    """`replace n1,n2 n4,n5`: n4 and n5 get the votes, n1 and n2 are removed."""
    old, new = map(split_list, words)
    client.member_change(promote=new, remove=old, force=call.flag("--force"))
    return print_ok(call)


NAMES = ("NAME", "SECOND", *(f"NAME{number}" for number in range(3, 10)))
Handler = Callable[[Call, Client, list[str]], int]
ACTIONS: dict[str, tuple[Handler, int, int, str]] = {
    "list": (_list, 0, 0, ""),
    "add": (_add, 2, 2, "a name and a peer address"),
    "remove": (_remove, 1, len(NAMES), "names"),
    "promote": (_promote, 1, len(NAMES), "names of learners"),
    "demote": (_demote, 1, len(NAMES), "names of voters"),
    "replace": (_replace, 2, 2, "names of voters and names of learners, each separated by commas"),
}

VERB = Verb(
    description=(
        "Actions: list; add NAME HOST:PEERPORT; remove NAME...; promote NAME...; demote NAME...; replace OLD,... NEW,...\n"
        "Several names are changed in one step. `raftkv serve --join` adds its member automatically."
    ),
    run=run,
    arguments=(
        Argument("ACTION", f"one of {', '.join(ACTIONS)}"),
        Argument("NAME", "name of a member", required=False),
        Argument("SECOND", "add: the peer address; others: name of another member", required=False),
        *(Argument(name, "name of another member", required=False) for name in NAMES[2:]),
    ),
    options=(
        Option("--learner", "add: the member stays a learner until you promote it"),
        Option("--force", "make the change even if the reachable voters are no quorum afterwards"),
    ),
    examples=(
        ("raftkv member list", "the members of the cluster"),
        ("raftkv member remove n3", "removes n3 for good; its process stops"),
        ("raftkv member replace n1,n2 n4,n5", "n4 and n5, which have joined before, replace n1 and n2 in one step"),
    ),
    writes=True,
)
