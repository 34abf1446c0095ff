"""`raftkv member list|add|remove|promote|demote|replace`: the members of the cluster and their votes.

One command is one membership change, also with several names (joint consensus).
"""

from typing import Callable

from raftkv_cli.call import Call
from raftkv_cli.spec import Argument, Option, UsageError, Verb, split_list

COLUMNS = ("name", "id", "role", "address", "peer_address")


def run(call: Call) -> None:
    action, *words = call.arguments.values()
    if action not in ACTIONS:
        raise UsageError(f"{action!r} is not one of {', '.join(ACTIONS)}")
    handler, fewest, most, usage = ACTIONS[action]
    if not fewest <= len(words) <= most:
        raise UsageError(f"member {action} takes {usage or 'no arguments'}")
    handler(call, *words)


def _list(call: Call) -> None:
    rows = [
        {
            "name": member.name,
            "id": member.id,
            "id_text": str(member.id),
            "role": "voter" if member.voter else "learner" if member.learner else "announced",
            "address": member.address,
            "peer_address": member.peer_address,
        }
        for member in sorted(call.client.members(), key=lambda member: member.name)
    ]
    call.show(rows, table=(COLUMNS, [[row[column] for column in COLUMNS] for row in rows]))


def _add(call: Call, name: str, peer_address: str) -> None:
    member_id = call.client.member_add(name, peer_address, learner=call.flag("--learner"))
    call.show({"name": name, "id": member_id, "peer_address": peer_address}, f"{name} {member_id}")


def _remove(call: Call, *names: str) -> None:
    call.client.member_remove(*names, force=call.flag("--force"))
    call.show_ok()


def _promote(call: Call, *names: str) -> None:
    call.client.member_change(promote=list(names), force=call.flag("--force"))
    call.show_ok()


def _demote(call: Call, *names: str) -> None:
    call.client.member_change(demote=list(names), force=call.flag("--force"))
    call.show_ok()


def _replace(call: Call, old: str, new: str) -> None:
    """`replace n1,n2 n4,n5`: n4 and n5 get the votes, n1 and n2 are removed."""
    call.client.member_change(promote=split_list(new), remove=split_list(old), force=call.flag("--force"))
    call.show_ok()


NAMES = ("NAME", "SECOND", *(f"NAME{number}" for number in range(3, 10)))
ACTIONS: dict[str, tuple[Callable[..., None], int, int, str]] = {
    "list": (_list, 0, 0, ""),
    "add": (_add, 2, 2, "a name and a peer address"),
    "remove": (_remove, 1, len(NAMES), "names"),
    "promote": (_promote, 1, len(NAMES), "names of learners"),
    "demote": (_demote, 1, len(NAMES), "names of voters"),
    "replace": (_replace, 2, 2, "names of voters and names of learners, each separated by commas"),
}

VERB = Verb(
    description=(
        "Actions: list; add NAME HOST:PEERPORT; remove NAME...; promote NAME...; demote NAME...; replace OLD,... "
        "NEW,...\n"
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
