"""Text from outside: environment variables, and addresses with a login.

The errors are the end of a sentence that starts with the name of the source. They never show the text, which can be a
secret.
"""

import re
from typing import Final

BYTE_ORDER_MARK: Final = "\ufeff"
_QUOTES: Final = "\"'“”„‘’‚"


def clean_value(text: str, *, is_secret: bool = False) -> str:
    """A setting without what files and shells leave around it: a byte-order mark, line endings and blanks.

    A secret keeps its blanks.

    Raises ValueError if it is in quotes: `docker --env-file` and lists of Compose keep them as a part of the value.
    """
    text = text.removeprefix(BYTE_ORDER_MARK)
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
