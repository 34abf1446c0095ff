"""The format of `raftkv export` and `raftkv import`: one JSON object for each key, on a line of its own.

A line depends only on the key, its value and its lease. So two exports differ only where the keys do.
"""

import json
import re
from base64 import b64decode
from typing import Any, NamedTuple

from raftkv.client.etcd.idempotency import IDEMPOTENCY_PREFIX
from raftkv.client.results import KeyValue
from raftkv.wire.pools import GRANT_PREFIX, REQUEST_PREFIX
from raftkv_cli.output import lease_name, named_bytes

INTERNAL_PREFIXES = (IDEMPOTENCY_PREFIX, GRANT_PREFIX, REQUEST_PREFIX)
"""Keys with these prefixes reflect sessions and pool requests. Copying a key would not copy that state."""
INCOMPLETE = "INCOMPLETE EXPORT"
"""The marker that a failed export writes at the end of its output."""

_REVISION_FIELDS = frozenset({"create_revision", "mod_revision", "version"})
_FIELDS = _REVISION_FIELDS | {"key", "key_b64", "value", "value_b64", "lease", "lease_id"}
_EXAMPLE = '{"key": "a", "value": "1"}'
_FROM_CONSUL = "convert the output of `consul kv export` with `jq -c '.[] | {key, value_b64: .value}'`"
# Control characters and invisible ones, beyond those that JSON escapes. The list is fixed because `str.isprintable`
# changes with the version of Python, and lines must not.
_ESCAPED = re.compile(
    r"[\x7f-\xa0\xad\u061c\u180e\u200b-\u200f\u2028-\u202f\u2060-\u206f\ufeff\ufff9-\uffff\U000e0000-\U000e007f]"
)
_encode = json.JSONEncoder(ensure_ascii=False).encode


class Record(NamedTuple):
    """A key as a line describes it."""

    line: int
    key: bytes
    value: bytes
    is_leased: bool


def format_line(kv: KeyValue) -> bytes:
    """Returns the export line of a key, including the newline."""
    document = named_bytes("key", kv.key) | named_bytes("value", kv.value)
    if kv.lease:
        document["lease_id"] = lease_name(kv.lease)
    return _ESCAPED.sub(lambda found: json.dumps(found[0])[1:-1], _encode(document)).encode() + b"\n"


def parse_line(number: int, text: str) -> tuple[Record, bool]:
    """Parses a line. Returns its record, and whether the line has revision fields.

    Raises ValueError, whose message never contains the key's value.
    """
    fields = _object(text)
    if "kvs" in fields or _is_of_etcdctl(fields):
        raise ValueError(
            "this looks like the JSON of etcdctl, whose keys and values are base64: "
            "make the file with `raftkv export --endpoints etcd://HOST:PORT`"
        )
    if "flags" in fields or "Flags" in fields:
        raise ValueError(f"unknown field 'flags', as in the JSON of Consul, whose values are base64: {_FROM_CONSUL}")
    if unknown := fields.keys() - _FIELDS:
        raise ValueError(f"unknown field {min(unknown)!r:.60}: a line has key or key_b64, value or value_b64, lease_id")
    key, value = _bytes(fields, "key"), _bytes(fields, "value")
    if not key:
        raise ValueError("the key is empty")
    is_leased = bool(fields.get("lease") or fields.get("lease_id"))
    return Record(number, key, value, is_leased), not _REVISION_FIELDS.isdisjoint(fields)


def internal_keys_note(count: int) -> str:
    prefixes = ", ".join(prefix.decode() for prefix in INTERNAL_PREFIXES)
    return f"left out {keys_text(count)} of raftkv's own sessions and pool requests ({prefixes})"


def keys_text(count: int) -> str:
    return "1 key" if count == 1 else f"{count} keys"


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a field is given twice")
    return fields


_decode = json.JSONDecoder(object_pairs_hook=_unique_fields).decode


def _object(text: str) -> dict[str, Any]:
    if text.lstrip().startswith("["):
        raise ValueError(
            f"this is a JSON list, but each line must be an object such as {_EXAMPLE}: "
            f"use `jq -c '.[]'`, or {_FROM_CONSUL}"
        )
    try:
        fields = _decode(text)
    except json.JSONDecodeError as error:
        if INCOMPLETE in text:
            raise ValueError("the export that wrote this has failed, so keys are missing: export again") from None
        cause = f"{error.msg.removesuffix(' at')} at column {error.colno}"
        if text.startswith('{"') and not text.rstrip().endswith("}"):
            raise ValueError(f"the line is incomplete ({cause}): was the file cut off?") from None
        raise ValueError(f"not JSON ({cause}): each line must be an object such as {_EXAMPLE}") from None
    except RecursionError:
        fields = None
    if not isinstance(fields, dict):
        raise ValueError(f"each line must be an object such as {_EXAMPLE}")
    return fields


def _is_of_etcdctl(fields: dict[str, Any]) -> bool:
    """Whether the fields come from etcdctl's JSON rather than from `raftkv get -o json`.

    Both use the same field names, but etcdctl omits a lease of 0 and never writes `lease_id`.
    """
    return fields.keys() >= _REVISION_FIELDS and fields.get("lease") != 0 and "lease_id" not in fields


def _bytes(fields: dict[str, Any], name: str) -> bytes:
    encoded = f"{name}_b64"
    if (name in fields) == (encoded in fields):
        raise ValueError(f"{name} and {encoded} exclude each other" if name in fields else f"{name} is missing")
    given = name if name in fields else encoded
    text = fields[given]
    if not isinstance(text, str):
        raise ValueError(f"{given} must be a string: put it in double quotes")
    try:
        return text.encode() if given == name else b64decode(text, validate=True)
    except UnicodeEncodeError:
        raise ValueError(f"{name} has half of a surrogate pair: bytes that are not text go into {encoded}") from None
    except ValueError:
        raise ValueError(f"{encoded} is not base64") from None
