"""Keys, and containers of keys, that can be looked up by text as well as by bytes. `follow` hands them out."""

from typing import Any


def _as_key(key: Any) -> Any:
    return key.encode() if isinstance(key, str) else key


class Key(bytes):
    """A key that also equals its text.

    ASCII text has the same hash as its bytes, so such a key is also found by text in a program's own dict or set.
    """

    __slots__ = ()
    __hash__ = bytes.__hash__

    def __eq__(self, other: object) -> bool:
        return bytes.__eq__(self, _as_key(other))

    def __ne__(self, other: object) -> bool:
        return bytes.__ne__(self, _as_key(other))


class KeySet(set[bytes]):
    """A set of keys, for which `in` takes any text."""

    def __contains__(self, key: object) -> bool:
        return super().__contains__(_as_key(key))

    def __repr__(self) -> str:
        return repr(set(self))


class KeyDict(dict[bytes, bytes]):
    """A dict of keys and values, for which `in`, `get` and indexing take any text."""

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key) or super().__contains__(_as_key(key))

    def __missing__(self, key: object) -> bytes:
        if isinstance(key, str) and super().__contains__(key.encode()):
            return self[key.encode()]
        raise KeyError(key)

    def get(self, key: Any, default: Any = None) -> Any:
        return self[key] if key in self else default

    def copy(self) -> "KeyDict":
        return KeyDict(self)
