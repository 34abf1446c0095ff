"""Password prompts. They keep passwords out of the shell's history and of `ps`."""

import os
import sys

from raftkv_cli.exit_codes import UsageError
from raftkv_cli.input import read_first_line

TERMINAL = "/dev/tty" if os.name == "posix" else "CONIN$"


def ask_password(user: str) -> str:
    """Prompts for the login password.

    Uses the terminal, because standard input can be a value. Raises UsageError without a terminal.
    """
    try:
        with open(TERMINAL, "rb"):
            pass
    except OSError:
        raise UsageError(
            f"no password for user {user}: use --user {user}:PASSWORD, --password or RAFTKV_PASSWORD"
        ) from None
    from getpass import getpass

    return getpass(f"Password of {user}: ")


def new_password(user: str) -> str:
    """Returns a new password for `user`.

    Prompts twice on a terminal, otherwise reads a line from standard input. Raises UsageError and Failed.
    """
    if sys.stdin is None or not sys.stdin.isatty():
        password = read_first_line()
        if password is None:
            raise UsageError("standard input has no password: write it there as one line, or use --new-user-password")
        if password != password.strip():
            raise UsageError(
                "the password on standard input starts or ends with a blank: remove it, "
                "or use --new-user-password if it belongs to the password"
            )
        return password
    from getpass import getpass

    password = getpass(f"New password of {user}: ")
    if password != getpass("Again: "):
        raise UsageError("the two passwords differ")
    return password
