"""Decodes files and standard input as editors save them: UTF-8, or UTF-16 with a byte-order mark, with any line ends.

The errors are the end of a sentence that starts with the name of the file. They never show the text, which can be a
secret.
"""

from io import IncrementalNewlineDecoder
from typing import Iterable, Iterator

from raftkv.common.input_text import BYTE_ORDER_MARK


def decode_text(data: bytes) -> str:
    """The text of a file, without byte-order marks and with Unix line ends. Raises ValueError."""
    # In files that were joined, a mark also begins later lines, where the decoder leaves it.
    return "".join(decode_chunks([data])).replace(f"\n{BYTE_ORDER_MARK}", "\n")


def decode_chunks(chunks: Iterable[bytes]) -> Iterator[str]:
    """As `decode_text`, for a file that is read in pieces. The caller removes the marks of later lines."""
    import webencodings  # Most commands read no text.

    decoder = IncrementalNewlineDecoder(webencodings.IncrementalDecoder("utf-8", errors="strict"), translate=True)
    line = 1
    try:
        for chunk in chunks:
            yield (text := decoder.decode(chunk))
            line += text.count("\n")
        yield decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        line += error.object[: error.start].decode(error.encoding).count("\n")
        what = f"{error.encoding.upper()} (byte 0x{error.object[error.start]:02x})"
        raise ValueError(f"line {line} is not {what}: save it as UTF-8") from None


def refuse_nul(text: str, first_line: int = 1) -> str:
    """Returns a text that becomes a command, a script, a password or settings. Raises ValueError for a NUL in it."""
    if (place := text.find("\0")) >= 0:
        line = first_line + text.count("\n", 0, place)
        raise ValueError(f"line {line} has a NUL byte, as UTF-16 without a byte-order mark has: save it as UTF-8")
    return text
