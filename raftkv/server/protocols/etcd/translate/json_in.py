"""Reads the JSON of etcd's gateway into request messages.

It follows the rules of the Go library in etcd 3.5, which differ from those of protobuf's own parser.

Fields have their name in the .proto file or its camel case; unknown fields are ignored, and null counts as absent.
64-bit integers are numbers or strings, bytes are base64 with padding, enums are names or numbers. If two fields of a
oneof are set, the later one wins.
"""

import binascii
import json
import re
from typing import Any, Callable, Final, Iterator, NamedTuple, NoReturn

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from raftkv.errors import RequestTooLarge

DEPTH_MAX: Final = 100  # the same limit as in protobuf's parser
_INTEGER: Final = re.compile(r"[ \t\r\n]*(-?(?:0|[1-9][0-9]*))[ \t\r\n]*")
_EXACT_FLOATS_BELOW: Final = 2**53  # A larger float may have lost digits, and so would name another lease.
_SPACE: Final = " \t\r\n"
_SURROGATES: Final = re.compile("[\ud800-\udfff]")
_GO_NAMES: Final = {bool: "bool", int: "number", float: "number", str: "string", list: "array", dict: "object"}
_OBJECT: Final = "map[string]json.RawMessage"


class BadJson(ValueError):
    """The JSON is not a valid request message. The text is shown to the user."""


def _no_constant(name: str) -> NoReturn:
    raise BadJson(f"invalid character {name[0]!r} looking for beginning of value")


_DECODER: Final = json.JSONDecoder(parse_constant=_no_constant)


def read_message(body: bytes, message: Message) -> None:
    """Fill `message` from the first JSON value of the body, and ignore the rest.

    An empty body is an empty message. Raises BadJson.
    """
    text = body.decode("utf-8", "replace").lstrip(_SPACE)
    if not text:
        return
    try:
        value, _ = _DECODER.raw_decode(text)
    except (ValueError, RecursionError) as error:
        raise BadJson(str(error) or "the JSON is nested too deeply") from None
    if value is not None:
        _fill(message, value, DEPTH_MAX)


class _Field(NamedTuple):
    """A protobuf field under one of its two JSON names: the .proto name or its camel case.

    Fields are assigned in ascending `order`, so the camel case name wins if a message has both.
    """

    order: tuple[int, bool]
    name: str
    is_list: bool
    is_message: bool
    read: Callable[[Any], Any]


_tables: dict[str, dict[str, _Field]] = {}


def _table(descriptor: Any) -> dict[str, _Field]:
    """Map both JSON names of each field of a message (the .proto name and its camel case) to that field."""
    table = _tables.get(descriptor.full_name)
    if table is None:
        table = _tables[descriptor.full_name] = {}
        for field in descriptor.fields:
            is_message = field.type == FieldDescriptor.TYPE_MESSAGE
            for spelling in (field.json_name, field.name):
                table[spelling] = _Field(
                    (field.number, spelling != field.name),
                    field.name,
                    field.is_repeated,
                    is_message,
                    _read_object if is_message else _reader(field),
                )
    return table


def _fill(message: Message, value: Any, depth: int) -> None:
    if type(value) is not dict:
        _mismatch(value, _OBJECT)
    if depth == 0:
        raise BadJson("the JSON is nested too deeply")
    table = _table(message.DESCRIPTOR)
    found = [(table[key], item) for key, item in value.items() if key in table and item is not None]
    if len(found) > 1:
        found.sort(key=_order)
    for field, item in found:
        if field.is_list:
            _fill_list(getattr(message, field.name), field, item, depth)
        elif field.is_message:
            inner = getattr(message, field.name)
            # A field may occur under both its .proto name and its camel case name. The one assigned later wins.
            inner.Clear()
            inner.SetInParent()
            _fill(inner, item, depth - 1)
        else:
            setattr(message, field.name, field.read(item))


def _order(pair: tuple[_Field, Any]) -> tuple[int, bool]:
    return pair[0].order


def _fill_list(target: Any, field: _Field, value: Any, depth: int) -> None:
    if type(value) is not list:
        _mismatch(value, "[]json.RawMessage")
    del target[:]
    for item in value:
        if field.is_message:
            _fill(target.add(), {} if item is None else item, depth - 1)
        else:
            target.append(field.read(item))


def _reader(field: Any) -> Callable[[Any], Any]:
    """Return the function that converts one JSON value to the type of this protobuf field."""
    kind = field.type
    if kind == FieldDescriptor.TYPE_BYTES:
        return _read_bytes
    if kind == FieldDescriptor.TYPE_STRING:
        return _read_string
    if kind == FieldDescriptor.TYPE_BOOL:
        return _read_bool
    if kind == FieldDescriptor.TYPE_ENUM:
        enum: Any = field.enum_type
        numbers = {name: value.number for name, value in enum.values_by_name.items()}
        return lambda value: _read_enum(value, numbers, enum.full_name)
    low, high, name = _RANGES[kind]
    return lambda value: _read_integer(value, low, high, name)


_RANGES: Final = {
    FieldDescriptor.TYPE_INT64: (-(2**63), 2**63 - 1, "int64"),
    FieldDescriptor.TYPE_UINT64: (0, 2**64 - 1, "uint64"),
    FieldDescriptor.TYPE_INT32: (-(2**31), 2**31 - 1, "int32"),
    FieldDescriptor.TYPE_UINT32: (0, 2**32 - 1, "uint32"),
}


def _read_object(value: Any) -> NoReturn:
    raise AssertionError("_fill reads messages")


def _read_integer(value: Any, low: int, high: int, name: str) -> int:
    if value is None or value == "null":
        return 0  # A null element of a list counts as zero, and so does the string "null".
    if type(value) is str:
        match = _INTEGER.fullmatch(value)
        if match is None or len(match[1]) > 20:
            raise BadJson(f"invalid character in {value[:40]!r}: a number of type {name} is expected")
        value = int(match[1])
    elif type(value) is float and value.is_integer() and abs(value) < _EXACT_FLOATS_BELOW:
        value = int(value)  # as in `json.dumps({"TTL": 60.0})`, which etcd accepts from 3.6 on
    if type(value) is not int:
        _mismatch(value, name)
    if not low <= value <= high:
        raise BadJson(f"json: cannot unmarshal number {value} into Go value of type {name}")
    return value


def _read_bool(value: Any) -> bool:
    if value is not None and type(value) is not bool:
        _mismatch(value, "bool")
    return bool(value)


def _read_string(value: Any) -> str:
    if value is not None and type(value) is not str:
        _mismatch(value, "string")
    return _SURROGATES.sub("\ufffd", value or "")


def _read_bytes(value: Any) -> bytes:
    if value is None:
        return b""
    if type(value) is not str:
        _mismatch(value, "[]uint8")
    if "\n" in value or "\r" in value:
        value = value.replace("\n", "").replace("\r", "")
    try:
        if len(value) % 4:
            raise ValueError("wrong padding")
        return binascii.a2b_base64(value, strict_mode=True)
    except ValueError:
        # The reported offset is always the start of the last four-character base64 block. That matches Go's message for
        # truncated data, which is the most frequent error.
        raise BadJson(f"illegal base64 data at input byte {max(0, len(value) - 1) // 4 * 4}") from None


def _read_enum(value: Any, numbers: dict[str, int], name: str) -> int:
    if type(value) is str:
        if value not in numbers:
            raise BadJson(f'unknown value "\\"{value[:40]}\\"" for enum {name}')
        return numbers[value]
    return _read_integer(value, -(2**31), 2**31 - 1, "protoreflect.EnumNumber")


def _mismatch(value: Any, wanted: str) -> NoReturn:
    what = _GO_NAMES.get(type(value), "null")
    if type(value) is float:
        what = f"number {value}"
    raise BadJson(f"json: cannot unmarshal {what} into Go value of type {wanted}")


# The messages of streams are small. This many brackets, quotes and escapes are far more than a valid one has.
_STREAM_SIGNS_MAX: Final = 65_536


class MessageStream:
    """Splits a request body into its consecutive JSON objects while it arrives."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._scanned = 0
        self._signs = 0
        self._depth = 0
        self._in_string = False

    @property
    def is_empty(self) -> bool:
        """Whether the buffer has only whitespace, so that no partly received JSON object is left."""
        return not self._buffer.strip()

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Add `data` to the buffer, and yield each JSON object that is now complete.

        Raises BadJson on reaching an object that is invalid or too large, and RequestTooLarge if it has too many items.
        """
        self._buffer += data
        while (end := self._find_end()) is not None:
            found = bytes(self._buffer[:end])
            del self._buffer[:end]
            self._scanned = self._signs = 0
            yield found
        if len(self._buffer) > self._bytes_max:
            raise BadJson(f"a message has more than {self._bytes_max} bytes")

    def _find_end(self) -> int | None:
        """The offset just after the first JSON object in the buffer, or None if that object is incomplete."""
        buffer, at = self._buffer, self._scanned
        if not self._depth:
            if buffer[:1].isspace():
                del buffer[: len(buffer) - len(buffer.lstrip())]
            if not buffer:
                return None
            if buffer[0] != ord("{"):
                raise BadJson(f"invalid character {chr(buffer[0])!r} looking for beginning of value")
            self._depth = at = 1
        while at < len(buffer):
            match = (_IN_STRING if self._in_string else _OUTSIDE).search(buffer, at)
            if match is None:
                at = len(buffer)
                break
            at = match.end()
            sign = match[0]
            self._signs += 1
            if self._signs > _STREAM_SIGNS_MAX:
                raise RequestTooLarge()
            if sign == b"\\":
                at += 1  # This skips the escaped character, which may not have arrived yet.
            elif sign == b'"':
                self._in_string = not self._in_string
            elif sign in b"{[":
                self._depth += 1
            else:
                self._depth -= 1
                if not self._depth:
                    return at
        self._scanned = at
        return None


_IN_STRING: Final = re.compile(rb'["\\]')
_OUTSIDE: Final = re.compile(rb'["{}\[\]]')
