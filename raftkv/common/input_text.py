"""Text from outside: files and standard input as editors save them, environment variables, and addresses with a login.

The errors are the end of a sentence that starts with the name of the source. They never show the text, which can be a
secret.
"""

import codecs
import re
from io import IncrementalNewlineDecoder
from itertools import chain
from typing import Final, Iterator

_BOM: Final = "\ufeff"
_QUOTES: Final = "\"'“”„‘’‚"
_UTF16_BOMS: Final = (b"\xff\xfe", b"\xfe\xff")
_GZIP: Final = b"\x1f\x8b"
_SAVE: Final = "save it as UTF-8"


def decode_text(data: bytes) -> str:
    """The text of a file: UTF-8, or UTF-16 with a byte-order mark. Without the mark, and with Unix line endings.

    Raises ValueError for other encodings, with the line and the byte.
    """
    if data.startswith(_UTF16_BOMS):
        try:
            text = data.decode("utf-16")
        except UnicodeDecodeError:
            raise ValueError(f"starts like UTF-16, but is not: {_SAVE}") from None
    elif b"\0" in data:
        line = data.count(b"\n", 0, data.index(b"\0")) + 1
        raise ValueError(f"line {line} has a NUL byte, as UTF-16 without a byte-order mark has: {_SAVE}")
    else:
        try:
            text = data.decode()
        except UnicodeDecodeError as error:
            line = data.count(b"\n", 0, error.start) + 1
            raise ValueError(f"line {line} is not UTF-8 (byte 0x{data[error.start]:02x}): {_SAVE}") from None
    return text.removeprefix(_BOM).replace("\r\n", "\n").replace("\r", "\n")


def decode_lines(chunks: Iterator[bytes], characters_max: int) -> Iterator[tuple[int, str]]:
    """As `decode_text` for a file of any size: its lines with their numbers, without line endings.

    No chunk is empty, and the first one has the whole byte-order mark. Also raises ValueError for a line that is longer
    than `characters_max`.
    """
    first = next(chunks, b"")
    if first.startswith(_GZIP):
        raise ValueError("the file is compressed with gzip: unpack it first")
    is_utf16 = first.startswith(_UTF16_BOMS)
    # Invalid input becomes surrogates, so that the error can name its line.
    encoding, errors = ("utf-16", "surrogatepass") if is_utf16 else ("utf-8", "surrogateescape")
    decoder = IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)(errors), translate=True)
    number, pieces, length = 1, list[str](), 0
    for chunk in chain([first], chunks, [b""]):
        try:
            text = decoder.decode(chunk, final=not chunk)
        except UnicodeDecodeError:
            raise ValueError(f"line {number} ends in the middle of a character of UTF-16") from None
        for index, piece in enumerate(text.split("\n")):
            if index:
                yield number, "".join(pieces).removeprefix(_BOM)  # files that were joined have several marks
                number, pieces, length = number + 1, [], 0
            _check_characters(piece, number, is_utf16)
            pieces.append(piece)
            length += len(piece)
            if length > characters_max:
                raise ValueError(f"line {number} has more than {characters_max} characters, the maximum")
    if length:
        yield number, "".join(pieces).removeprefix(_BOM)


def _check_characters(text: str, line: int, is_utf16: bool) -> None:
    try:
        text.encode()
    except UnicodeEncodeError as error:
        what = "UTF-16" if is_utf16 else f"UTF-8 (byte 0x{ord(text[error.start]) & 0xFF:02x})"
        raise ValueError(f"line {line} is not {what}: {_SAVE}") from None
    if "\0" in text:
        raise ValueError(f"line {line} has a NUL byte, as UTF-16 without a byte-order mark has: {_SAVE}")


def clean_value(text: str, *, is_secret: bool = False) -> str:
    """A setting without what files and shells leave around it: a byte-order mark, line endings and blanks.

    A secret keeps its blanks.

    Raises ValueError if it is in quotes: `docker --env-file` and lists of Compose keep them as a part of the value.
    """
    text = text.removeprefix(_BOM)
    text = text.rstrip("\r\n") if is_secret else text.strip()
    if len(text) > 1 and text[0] in _QUOTES and text[-1] in _QUOTES:
        raise ValueError("must not be in quotes (docker --env-file keeps them as a part of the value)")
    return text


def without_login(address: str) -> str:
    """An address or URL for messages and logs: without user and password, also if it is malformed."""
    address = re.sub(r"(?i)([?&]password=)[^&]*", r"\1***", address)
    before, at, after = address.rpartition("@")
    if not at:
        return address
    scheme, has_scheme, _ = before.partition("://")
    return f"{scheme}://{after}" if has_scheme else after


def without_password(user: str) -> str:
    """A user name for messages and logs, unless such a user is known to exist: it may be NAME:PASSWORD."""
    name, colon, _ = user.partition(":")
    return f"{name}:***" if colon else name
