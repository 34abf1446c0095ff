"""The names of a pointer's results, NAME.TOKEN.RANDOM-LINEAGE[.suffix], and their paths in a folder or below a URL.

The pointer's value is a bare name, so that machines can mount the folder at different places.

The lineage is drawn for a pointer's first result, and inherited by each later one. So a record can be told from those
of a deleted pointer with the same key. A name from another script has no lineage, and neither have its successors.
RANDOM ends with a checksum of its first digits, for `is_always_listed`.
"""

import os
import re
import zlib
from typing import Final

_RANDOM_BYTES: Final = 4
"""Tells apart the merges that have one token: those of one hold, and those before and after a restore."""
_LINEAGE_BYTES: Final = 4
_INSERTED_IN_PART: Final = re.compile(r"\.(?P<token>\d+)\.(?P<random>[0-9a-f]{12})(?P<lineage>-[0-9a-f]{8})?")
_INSERTED: Final = re.compile(_INSERTED_IN_PART.pattern + r"(?=\.|$)")
"""What `fresh_name` inserts into the last part of the pointer's key. In the name of a part, anything may follow it."""
_SUFFIXES: Final = r"(\.[A-Za-z]\w*)*$"
_URL_WITH_OPTIONS: Final = re.compile(r"(?!https?://)([^?]*)(\?[\w.-]+=.*)")
"""Such as s3://bucket/models?region=eu. The query of an HTTP URL is left alone, because it may end with the folder."""


def fresh_name(key: bytes, token: int, previous: str | None) -> str:
    """A name for the result that follows `previous`. The suffix stays last, because libraries choose formats by it."""
    lineage = f"-{os.urandom(_LINEAGE_BYTES).hex()}" if previous is None else lineage_of(previous)
    inserted = f".{token}.{_with_check(os.urandom(_RANDOM_BYTES).hex())}{lineage}"
    return re.sub(f"(?={_SUFFIXES})", inserted, _plain_name(key), count=1)


def is_name_for(key: bytes, name: str) -> bool:
    """Whether `fresh_name` can have made the name for this pointer. Such a name is never a path."""
    found = _inserted_in(name)
    return found is not None and name[: found.start()] + name[found.end() :] == _plain_name(key)


def is_always_listed(name: str) -> bool:
    """Whether the name is from a version that enters every published result in the history. 0.10.0 did not."""
    found = _inserted_in(name)
    return found is not None and found["random"] == _with_check(found["random"][: 2 * _RANDOM_BYTES])


def stem_of(name: str) -> str:
    """The name up to the end of what `fresh_name` has inserted, or "". A result and its parts have the same stem."""
    return name[: found.end()].removeprefix(".") if (found := _last_match(_INSERTED_IN_PART, name)) else ""


def is_part_for(key: bytes, name: str) -> bool:
    """Whether the name can be that of a result of this pointer, or of a part of one. Such a name is never a path."""
    found = _last_match(_INSERTED_IN_PART, name)
    if found is None or os.path.basename(name) != name:
        return False
    return name[: found.start()].removeprefix(".") == re.sub(_SUFFIXES, "", _plain_name(key), count=1).removeprefix(".")


def lineage_of(name: str) -> str:
    return found["lineage"] or "" if (found := _inserted_in(name)) else ""


def token_of(name: str) -> int:
    """The fencing token of the hold that has written the result, or 0 if `publish` has not made the name."""
    return int(found["token"]) if (found := _inserted_in(name)) else 0


def is_url(path: str) -> bool:
    return "://" in path


def path_of(folder: str, name: str) -> str:
    if not is_url(folder):
        return os.path.join(folder, name)
    location, options = found.groups() if (found := _URL_WITH_OPTIONS.fullmatch(folder)) else (folder, "")
    return f"{location.removesuffix('/')}/{name}{options}"


def _with_check(digits: str) -> str:
    return f"{digits}{zlib.crc32(digits.encode()) % 0x10000:04x}"


def _plain_name(key: bytes) -> str:
    last_part = key.decode(errors="replace").rstrip("/").rpartition("/")[2]
    return re.sub(r"[^\w.=+-]", "_", last_part)


def _inserted_in(name: str) -> re.Match[str] | None:
    return _last_match(_INSERTED, name)


def _last_match(pattern: re.Pattern[str], name: str) -> re.Match[str] | None:
    """The last one, because the pointer's key may look like the name of a result, too."""
    matches = list(pattern.finditer(name))
    return matches[-1] if matches else None
