"""What the verbs have in common that hold a lock, a claim or the like: they acquire it, run a command,
and release it.
"""

import os
import threading
from typing import Callable, Mapping, NamedTuple, Protocol

from raftkv.client.blocking.holding import Held
from raftkv.errors import LockLost, NotHeld
from raftkv_cli.call import Call
from raftkv_cli.held_command import hold_until_signal, run_while_held
from raftkv_cli.output import named_bytes
from raftkv_cli.spec import Failed, Option, positive_seconds
from raftkv_cli.time_limit import TimeLimit
from raftkv_cli.waiting import CONFLICT, VERBOSE, WAIT, acquire_patiently

TTL_SECONDS = 10.0
"""The default of --ttl."""
GRACE_SECONDS = 5.0
"""The default of --grace."""


def ttl_option(until: str) -> Option:
    return Option("--ttl", f"time until {until} (default {TTL_SECONDS:g})", "SECONDS", convert=positive_seconds)


def grace_option(when: str) -> Option:
    text = f"when {when}: time between SIGTERM and SIGKILL for COMMAND (default {GRACE_SECONDS:g})"
    return Option("--grace", text, "SECONDS", convert=positive_seconds)


class Leased(Protocol):
    """Anything that is held as long as a lease lasts."""

    @property
    def lost(self) -> threading.Event: ...

    @property
    def valid_for(self) -> float: ...


def run_command(
    call: Call,
    held: Leased,
    environment: Mapping[str, str],
    time_limit: TimeLimit | None = None,
    received: list[int] | None = None,
) -> int:
    """Runs the call's COMMAND as `run_while_held` does, and returns its exit code."""
    grace = call.seconds("--grace", GRACE_SECONDS)
    return run_while_held(call.rest, environment, held.lost, grace, time_limit, lambda: held.valid_for > 0, received)


class Holding(NamedTuple):
    """What `raftkv lock`, `semaphore` or `elect` holds, and its words for that."""

    variable: str
    """The beginning of the names in the command's environment."""
    subject: str
    """As in "the lock was lost"."""
    when_killed: str
    """What happens after --ttl."""

    @property
    def options(self) -> tuple[Option, ...]:
        """Those that all three have."""
        ttl = ttl_option(f"{self.when_killed} if this process is killed")
        return WAIT, CONFLICT, VERBOSE, ttl, grace_option(f"{self.subject} is lost")

    def run(
        self,
        call: Call,
        held: Held,
        what: str,
        acquire: Callable[[float | None], object],
        release: Callable[[], None],
        describe: Callable[[], str],
    ) -> int | None:
        """Returns the exit code. `what` names it for people, as "lock merge"; `describe` says what it waits for."""
        name, code, was_lost = call.arguments["NAME"], None, False
        try:
            acquire_patiently(call, os.fsencode(name), acquire, describe)
            if call.rest:
                values = {"NAME": name, "KEY": os.fsdecode(held.key), "TOKEN": str(held.token)}
                code = run_command(call, held, {f"{self.variable}_{each}": value for each, value in values.items()})
            else:
                document = {**named_bytes("key", held.key), "token": held.token}
                hold_until_signal(call, document, str(held.token), held.lost, what)
        finally:
            try:
                release()
            except LockLost:
                was_lost = True
            except NotHeld:
                pass  # it was not acquired
        if was_lost:
            cause = f"its lease could not be renewed for {call.seconds('--ttl', TTL_SECONDS):g} s, or was revoked"
            raise Failed(f"lock_lost: {self.subject} was lost: {cause}")
        return code
