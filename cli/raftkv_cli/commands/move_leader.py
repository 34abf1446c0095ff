"""`raftkv move-leader [NAME]`: transfers leadership, for example before maintenance."""

from raftkv_cli.call import Call, one_row
from raftkv_cli.spec import Argument, UsageError, Verb


def run(call: Call) -> None:
    if call.arguments.get("NAME") == "":
        raise UsageError("NAME is empty; leave it out to choose the most up-to-date member")
    leader = call.client.move_leader(call.arguments.get("NAME", ""))
    name, member_id, address = leader["name"], leader["id"], leader["address"]
    document = {"leader": name, "id": member_id, "id_text": str(member_id), "address": address}
    call.show(document, str(name), table=one_row({"leader": name, "id": member_id, "address": address}))


VERB = Verb(
    description="Prints the name of the new leader. Without NAME the most up-to-date member becomes leader.",
    run=run,
    arguments=(Argument("NAME", "the new leader", required=False),),
    examples=(("raftkv move-leader n2", "before maintenance of the leader"),),
    writes=True,
)
