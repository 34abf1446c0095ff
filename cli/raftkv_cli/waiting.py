"""Waits for a lock, a job or the like. The recipe itself waits through an outage of the cluster.

On a terminal, or with --verbose, it says after a second what it waits for.
"""

from contextlib import contextmanager
from time import monotonic
from typing import Callable, Iterator, TypeVar

from raftkv.errors import RaftKVError
from raftkv_cli.call import Call
from raftkv_cli.client_log import warnings_on_stderr
from raftkv_cli.output import is_terminal, write_message
from raftkv_cli.spec import Option, integer_at_least, waiting_seconds

SILENT_SECONDS = 1.0
WAIT = Option("--wait", "maximum time to wait (0: not at all; default: no limit)", "SECONDS", convert=waiting_seconds)
VERBOSE = Option(
    "--verbose", "say on stderr who is waited for, and when the waiting ends (default on a terminal)", short="-v"
)
CONFLICT = Option(
    "--conflict-exit-code",
    "exit code if --wait is over (default 4, as without a quorum)",
    "CODE",
    short="-E",
    convert=integer_at_least(0, 255),
)
"""As in flock."""

T = TypeVar("T")


def wait_to_acquire(call: Call, name: bytes, acquire: Callable[[float | None], T], describe: Callable[[], str]) -> T:
    """Returns what `acquire(timeout)` returns within --wait. From now on, the client's warnings are on stderr.

    `name`: that of the recipe. First the cluster has to answer a read below it, so that a wrong address is not waited
    for without end. `describe` says what it waits for. It is called in a thread.
    """
    seconds = call.options.get("--wait")
    call.client.get(name + b"/")
    call.opened.enter_context(warnings_on_stderr(call.verb))
    # In flock and consul, --timeout is the maximum time to wait. Here it would wait without end, and without a word.
    hint = (
        "; --timeout limits one request, and --wait the waiting"
        if "--timeout" in call.options and seconds is None
        else ""
    )
    is_wanted = VERBOSE.name in call.options or is_terminal() or bool(hint)
    with described(call.verb, lambda: describe() + hint, is_wanted=is_wanted):
        return acquire(seconds)


@contextmanager
def described(verb: str, describe: Callable[[], str], *, is_wanted: bool) -> Iterator[None]:
    """If the block takes longer than SILENT_SECONDS, writes on stderr what it waits for, and at its end how long it
    took.
    """
    if not is_wanted:
        yield
        return
    import threading

    began, is_over, is_told = monotonic(), threading.Event(), threading.Event()

    def tell() -> None:
        if is_over.wait(SILENT_SECONDS):
            return
        try:
            text = describe()
        except RaftKVError:
            return  # the waiting itself reports an outage
        if not is_over.is_set():
            is_told.set()
            write_message(verb, text)

    threading.Thread(target=tell, daemon=True).start()
    try:
        yield
        if is_told.is_set():
            write_message(verb, f"acquired after {monotonic() - began:.0f} s")
    finally:
        is_over.set()
