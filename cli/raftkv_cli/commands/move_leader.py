"""`raftkv move-leader [NAME]`: transfers leadership, for example before maintenance."""

from raftkv_cli import exit_codes
from raftkv_cli.connect import open_client
from raftkv_cli.output import write_json, write_line, write_table
from raftkv_cli.spec import Argument, Call, UsageError, Verb


def run(call: Call) -> int:
    if call.arguments.get("NAME") == "":
        raise UsageError("NAME is empty; leave it out to choose the most up-to-date member")
    with open_client(call.settings) as client:
        leader = client.move_leader(call.arguments.get("NAME", ""))
    if call.output == "json":
        member_id = leader["id"]
        write_json({"leader": leader["name"], "id": member_id, "id_text": str(member_id), "address": leader["address"]})
    elif call.output == "table":
        write_table(("leader", "id", "address"), [(leader["name"], leader["id"], leader["address"])])
    else:
        write_line(str(leader["name"]))
    return exit_codes.OK


VERB = Verb(
    description="Prints the name of the new leader. Without NAME the most up-to-date member becomes leader.",
    run=run,
    arguments=(Argument("NAME", "the new leader", required=False),),
    examples=(("raftkv move-leader n2", "before maintenance of the leader"),),
    writes=True,
)
