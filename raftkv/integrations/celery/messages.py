"""How messages are encoded, including values that msgpack refuses and large messages of remote control."""

import json
import re
from typing import Any, Final

import msgpack
from kombu import compression, serialization
from kombu.utils.json import JSONEncoder, object_hook

from raftkv.integrations.celery.receiver import DELIVERED_AGAIN, FRESH, Delivery

TRANSIENT: Final = 1
"""The delivery mode of a message that may be lost. Events, remote control and its replies use it."""
_AS_JSON: Final = "__raftkv_json__"
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_QUEUE_OF_CLIENT: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")

_default = JSONEncoder().default


def pack(message: dict[str, Any]) -> bytes:
    """Encode a message as the value of its key."""
    try:
        packed: bytes = msgpack.packb(message, default=_default)
    except (UnicodeEncodeError, OverflowError, TypeError):
        packed = msgpack.packb(packable(message), default=_default)
    return FRESH + packed


def unpack(delivery: Delivery) -> dict[str, Any]:
    """Decode a delivery into a message in kombu's form."""
    again = delivery.value.startswith(DELIVERED_AGAIN)
    message: dict[str, Any] = msgpack.unpackb(delivery.value[1:], object_hook=restored, strict_map_key=False)
    message["properties"]["delivery_tag"] = delivery.tag  # a message in two queues would have one tag otherwise
    if again:
        message["properties"]["delivery_info"]["redelivered"] = True
    if delivery.token is not None and is_task(message):
        message["headers"]["raftkv_token"] = delivery.token
    return message


def is_transient(message: dict[str, Any]) -> bool:
    """Whether the message may be lost."""
    return bool(message["properties"].get("delivery_mode") == TRANSIENT)


def packable(value: Any, name: object = None) -> Any:
    """Return a copy that uses JSON where msgpack fails: for file names that are not UTF-8, and very large integers.

    msgpack stores integers of at most 64 bits.
    """
    if isinstance(value, dict):
        return {_escaped(key) if isinstance(key, str) else key: packable(each, key) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [packable(each) for each in value]
    if isinstance(value, str) and _SURROGATE.search(value):
        # Celery only displays these two headers, so escapes will do.
        return _escaped(value) if name in ("argsrepr", "kwargsrepr") else {_AS_JSON: json.dumps(value)}
    if isinstance(value, int) and not -(2**63) <= value < 2**64:
        return {_AS_JSON: json.dumps(value)}
    return value


def restored(value: dict[Any, Any]) -> Any:
    """The reverse of `packable` and of kombu's encoder, for each dict that msgpack reads."""
    return json.loads(value[_AS_JSON]) if _AS_JSON in value else object_hook(value)


def _escaped(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def is_task(message: dict[str, Any]) -> bool:
    """Whether the message is a task. Version 1 of Celery's protocol has no headers, only these two properties."""
    return "task" in message["headers"] or {"reply_to", "correlation_id"} <= message["properties"].keys()


def is_rpc_result(queue: str, message: dict[str, Any]) -> bool:
    """Whether the message looks like a result of the backend rpc://, which names its queues by UUIDs."""
    return (
        not is_task(message) and "correlation_id" in message["properties"] and bool(_QUEUE_OF_CLIENT.fullmatch(queue))
    )


def compress(message: dict[str, Any]) -> None:
    """Compress the body, and set the header by which kombu decompresses it.

    With bzip2, the 50,000 revoked ids that mingle may send fit into 1 MiB.
    """
    if "compression" not in message["headers"]:
        message["body"], message["headers"]["compression"] = compression.compress(message["body"], "bzip2")


def replace_reply(message: dict[str, Any], error: Exception) -> None:
    """Make a reply of remote control say why it cannot be sent, in the form of Celery's own errors."""
    body, content_type = message["body"], message["content-type"]
    if method := message["headers"].pop("compression", None):
        body = compression.decompress(body, method)
    workers = serialization.loads(body, content_type, message["content-encoding"], force=True)
    reply = {worker: {"error": f"the reply is too large for raftkv, even compressed: {error}"} for worker in workers}
    message["body"] = serialization.dumps(reply, serialization.registry.type_to_name[content_type])[2]
