"""`raftkv celery queues|show`: the length and age of Celery's queues, and which worker holds which message."""

import time

from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.client.recipes.celery_queues import (
    DEFAULT_PREFIX,
    CeleryQueue,
    HeldMessage,
    Holder,
    QueueDetails,
    find_celery_prefixes,
    read_details,
    read_queues,
)
from raftkv.errors import KeyNotFound
from raftkv_cli.call import Call
from raftkv_cli.connection.console import answers, to_id
from raftkv_cli.output import at_once, clock, lease_name, named_bytes, readable, write_json, write_line, write_table
from raftkv_cli.spec import Action, Argument, Option, UsageError, Verb, integer_at_least

MESSAGES = 100
MESSAGES_MAX = 1_000
TIMES_TIMEOUT_S = 5.0  # a member loads its console at the first request


def prefixes(call: Call) -> list[bytes]:
    """Returns the key prefix given with --prefix (the path of the broker's URL), or else all that a search finds."""
    if "--prefix" in call.options:
        return [call.key("--prefix").strip(b"/") + b"/"]
    return run(find_celery_prefixes(blocking(call.client)))


def queues(call: Call) -> None:
    found = [queue for prefix in prefixes(call) for queue in run(read_queues(blocking(call.client), prefix))]
    rows = ((readable(queue.prefix[:-1]), queue.name, queue.waiting, queue.held, age(queue)) for queue in found)
    call.show(map(document, found), table=(("prefix", "queue", "waiting", "held", "oldest"), rows))


def find(call: Call) -> QueueDetails:
    """Reads the queue that the argument QUEUE names.

    Raises KeyNotFound if there is no such queue, and UsageError if several prefixes have one.
    """
    name, limit = call.key("QUEUE").decode(errors="replace"), call.number("--limit", MESSAGES)
    read = (run(read_details(blocking(call.client), prefix, name, limit)) for prefix in prefixes(call))
    found = [details for details in read if details is not None]
    if not found:
        raise KeyNotFound(f"there is no Celery queue {name!r}: `raftkv celery queues` lists them")
    if len(found) > 1:
        names = ", ".join(readable(details.queue.prefix[:-1]) for details in found)
        raise UsageError(f"several prefixes have a queue {name!r}: choose one of {names} with --prefix")
    return found[0]


@at_once()
def show(call: Call) -> None:
    queue, holders, messages = details = find(call)
    times = taken_times(call, details)
    if call.output == "json":
        held = [message_document(message, times.get(message.revision)) for message in messages]
        write_json({**document(queue), "holders": [*map(holder_document, holders)], "messages": held})
        return
    oldest = f", the oldest for {age(queue)}" if queue.waiting else ""
    write_line(f"{queue.name} in {readable(queue.prefix[:-1])}: {queue.waiting} waiting{oldest}, {queue.held} held")
    if not holders:
        return
    write_line("")
    rows = [(one.name, lease_name(one.lease), "alive" if one.is_alive else "failed", one.held) for one in holders]
    write_table(("holder", "lease", "state", "held"), rows)
    write_line("")
    cells = [
        (one.holder.name, clock(since) if (since := times.get(one.revision)) else "", one.task, one.task_id, one.eta)
        for one in messages
    ]
    write_table(("holder", "since", "task", "id", "eta"), [[cell or "" for cell in row] for row in cells], ("eta",))
    if messages and not times:
        write_line("since is empty because no member's console has answered")
    if queue.held > len(messages):
        write_line(f"and {queue.held - len(messages)} more")


def taken_times(call: Call, details: QueueDetails) -> dict[int, float | None]:
    """Maps the revision at which each message was taken to its Unix time. Empty if no member answers.

    Only the members know when a revision was written, so this asks their console API.
    """
    name = to_id(details.queue.prefix + b"\0" + details.queue.name.encode())
    route = f"celery/{name}?limit={len(details.messages)}"
    for found in answers(call.settings, route, TIMES_TIMEOUT_S) if details.messages else ():
        try:
            return {row["revision"]: row["since"] for row in found["messages"]}
        except (LookupError, TypeError):
            continue
    return {}


def age(queue: CeleryQueue) -> str:
    """Formats the age of the oldest waiting message, as in 3:07:15. Empty if no message is waiting."""
    minutes, seconds = divmod(int(queue.oldest_age_s(time.time())), 60)
    return f"{minutes // 60}:{minutes % 60:02}:{seconds:02}" if queue.waiting else ""


def document(queue: CeleryQueue) -> dict[str, object]:
    return {
        **named_bytes("prefix", queue.prefix[:-1]),
        "queue": queue.name,
        "waiting": queue.waiting,
        "held": queue.held,
        "oldest_sent": queue.oldest_sent_s,
        "oldest_seconds": round(queue.oldest_age_s(time.time()), 3),
        "temporary": queue.is_temporary,
    }


def holder_document(holder: Holder) -> dict[str, object]:
    return {"holder": holder.name, "lease_id": lease_name(holder.lease), "alive": holder.is_alive, "held": holder.held}


def message_document(message: HeldMessage, since: float | None) -> dict[str, object]:
    return {
        "holder": message.holder.name,
        "lease_id": lease_name(message.holder.lease),
        "since": since,
        "sent": message.sent_s,
        "task": message.task,
        "task_id": message.task_id,
        "eta": message.eta,
    }


PREFIX = Option(
    "--prefix",
    f"the path of the broker's URL, {DEFAULT_PREFIX[:-1].decode()} if it has none "
    "(default: search all keys that the user may read)",
    "PREFIX",
)
LIMIT = Option(
    "--limit", f"maximum number of held messages (default {MESSAGES})", "N", convert=integer_at_least(1, MESSAGES_MAX)
)
ACTIONS = {
    "queues": Action(
        queues,
        "list the queues",
        options=(PREFIX,),
        description=(
            "It prints how many messages wait in each, how many are held by workers, and the age of the oldest "
            "waiting one, by its sender's clock."
        ),
        examples=(("raftkv celery queues", "all queues, with their lengths"),),
    ),
    "show": Action(
        show,
        "print who holds which task of a queue, and since about when",
        (Argument("QUEUE", "name of the queue"),),
        (PREFIX, LIMIT),
        "Exit code 3: no such queue.",
        examples=(("raftkv celery show emails --prefix shop", "for the broker raftkv://HOST:PORT/shop"),),
    ),
}

VERB = Verb(
    description="Shows the queues of Celery applications whose broker is this cluster. It changes nothing.",
    actions=ACTIONS,
)
