"""Text from outside: files and standard input as editors save them, environment variables, and addresses with a login.

The errors are the end of a sentence that starts with the name of the source. They never show the text, which can be a
secret.
"""

from typing import Final

_BOM: Final = "\ufeff"
_QUOTES: Final = "\"'“”„‘’‚"
_UTF16_BOMS: Final = (b"\xff\xfe", b"\xfe\xff")
_SAVE: Final = "save it as UTF-8"


def decode_text(data: bytes) -> str:
    """The text of a file: UTF-8, or UTF-16 with a byte-order mark. Without the mark, and with line ends of Unix.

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


def clean_value(text: str, *, is_secret: bool = False) -> str:
    """A setting without what files and shells leave around it: a byte-order mark, line ends and blanks.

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
    before, at, after = address.rpartition("@")
    if not at:
        return address
    scheme, has_scheme, _ = before.partition("://")
    return f"{scheme}://{after}" if has_scheme else after
