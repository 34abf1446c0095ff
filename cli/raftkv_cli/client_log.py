"""Prints the client library's warnings, such as those about an outage, as the command line's messages on stderr.

They do not go through `logging`, whose import would delay each short `raftkv lock`.
"""

from contextlib import contextmanager
from typing import Iterator

from raftkv.common.warning_output import WRITERS
from raftkv_cli.output import write_message

WAITING, TRYING = "still waiting", "still trying"
"""How the lines about an outage begin (OutageLog in raftkv/client/recipes/base/waiting.py)."""


def without_library_advice(warning: str) -> str:
    """The warning without the sentence that recommends a lease process: the command line uses none (see connect.py)."""
    return ". ".join(each for each in warning.split(". ") if "lease_process" not in each)


@contextmanager
def warnings_on_stderr(verb: str) -> Iterator[None]:
    """Prints the warnings during the block. Of the repeated outage warnings, only the first of each kind is printed.

    The two kinds are waiting through an outage, and retrying a report or a release.
    """
    printed: set[str] = set()

    def write(text: str, values: tuple[object, ...]) -> None:
        match values:
            case (str(doing), code, message) if doing.startswith((WAITING, TRYING)):
                kind = WAITING if doing.startswith(WAITING) else TRYING
                if kind not in printed:
                    printed.add(kind)
                    write_message(verb, f"{code}: {message}; {WAITING if kind == WAITING else doing}")
            case _:
                write_message(verb, without_library_advice(text % values if values else text))

    WRITERS.append(write)
    try:
        yield
    finally:
        WRITERS.remove(write)
