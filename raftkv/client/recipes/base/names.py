"""The names of recipes and of their keys."""

import os

from raftkv.client.sansio.requests import Bytes, as_bytes
from raftkv.errors import InvalidRequest


def prefix_of(name: Bytes) -> bytes:
    """The prefix of all keys of a recipe. Raises InvalidRequest for an empty name."""
    text = as_bytes(name)
    if not text:
        raise InvalidRequest("the name is empty")
    return text + b"/"


def printable(name: Bytes) -> str:
    """A name as text, for messages."""
    return as_bytes(name).decode(errors="backslashreplace")


def nonce() -> str:
    """A random part of a name."""
    return os.urandom(4).hex()
