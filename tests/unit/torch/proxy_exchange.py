"""A store in a dict, with requests of each kind and the responses that a proxy of that store gives."""

import struct
from types import SimpleNamespace
from typing import Any, Sequence

from raftkv.torch.proxy import BARRIER, LIST_KEYS, MULTI_GET, MULTI_SET, PING, SET, VALIDATE, VALIDATION_MAGIC, WAIT
from tests.unit.torch.proxy_encoding import counted, many, text


class DictStore:
    """The methods of a store that these requests need."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self._round = SimpleNamespace(is_of_one_start=True)

    def _patient(self, repeater: Any) -> "DictStore":
        return self

    async def set(self, key: bytes, value: bytes) -> None:
        self.values[key] = value

    async def multi_set(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        self.values.update(zip(keys, values, strict=True))

    async def _read(self, keys: Sequence[bytes]) -> list[bytes]:
        return [self.values.get(key, b"") for key in keys]

    async def wait(self, keys: Sequence[bytes], timeout: float) -> None:
        assert all(key in self.values for key in keys)

    async def list_keys(self) -> list[bytes]:
        return list(self.values)

    async def _arrive(self, key: bytes, world_size: int, earlier: Any) -> tuple[int, str]:
        assert world_size == 1
        return 1, "gate"

    async def _wait_until_open(self, key: bytes, gate: str, deadline: Any) -> bool:
        return True


KEYS = [b"", b"/a", *(b"/%d" % number for number in range(40)), b"k" * 8192]
VALUES = [b"v" * number for number in range(len(KEYS))]
PAIRS = [part for pair in zip(KEYS, VALUES, strict=True) for part in pair]
REQUESTS = b"".join(
    (
        *(bytes((VALIDATE,)), struct.pack("<I", VALIDATION_MAGIC)),
        *(bytes((MULTI_SET,)), struct.pack("<Q", len(KEYS)), many(PAIRS)),
        *(bytes((WAIT,)), counted(KEYS)),
        *(bytes((MULTI_GET,)), counted(KEYS)),
        *(bytes((MULTI_GET,)), counted([*KEYS[:-1], b"/a"])),  # begins as the list before it, but is shorter
        *(bytes((SET,)), text(b"/last"), text(b"")),
        *(bytes((LIST_KEYS,)),),
        *(bytes((BARRIER,)), text(b"/b"), struct.pack("<q", 1)),
        *(bytes((PING,)), b"ping"),
    )
)
RESPONSES = b"".join(
    (
        b"\0",
        many(VALUES),
        many([*VALUES[:-1], VALUES[1]]),
        struct.pack("<q", len(KEYS) + 1),
        many([*KEYS, b"/last"]),
        b"\0",
        b"ping",
    ),
)
