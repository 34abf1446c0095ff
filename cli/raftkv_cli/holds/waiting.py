"""Waits to acquire a lock, a job or the like. The recipe itself keeps waiting through an outage of the cluster.

On a terminal, or with --verbose, a message after one second says what the verb is waiting for.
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
    "--verbose", "say on stderr who is waited for, and when the wait is over (default on a terminal)", short="-v"
)
CONFLICT = Option(
    "--conflict-exit-code",
    "exit code if --wait runs out (default 4, the same as for a lost quorum)",
    "CODE",
    short="-E",
    convert=integer_at_least(0, 255),
)
"""The option has the same names as in flock(1)."""

T = TypeVar("T")


def wait_to_acquire(call: Call, name: bytes, acquire: Callable[[float | None], T], describe: Callable[[], str]) -> T:
    """Calls `acquire` with the timeout of --wait, and returns its result. From now on, client warnings go to stderr.

    It first reads a key below the recipe's `name`, so that a wrong address fails instead of being waited for forever.
    `describe` returns a text that says what the verb is waiting for, and is called in another thread.
    """
    seconds = call.options.get("--wait")
    call.client.get(name + b"/")
    call.opened.enter_context(warnings_on_stderr(call.verb))
    # In flock and consul, --timeout is the maximum time to wait. A user who expects that here would wait forever
    # without any message, so print a hint.
    hint = (
        "; --timeout limits only one request; use --wait to limit the whole wait"
        if "--timeout" in call.options and seconds is None
        else ""
    )
    is_wanted = VERBOSE.name in call.options or is_terminal() or bool(hint)
    with described(call.verb, lambda: describe() + hint, is_wanted=is_wanted):
        return acquire(seconds)


@contextmanager
def described(verb: str, describe: Callable[[], str], *, is_wanted: bool) -> Iterator[None]:
    """If the block takes longer than SILENT_SECONDS, says on stderr what it waits for, and then how long it took."""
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
