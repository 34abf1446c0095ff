"""What `raftkv lock`, `semaphore` and `elect` have in common: they acquire, run a command or wait for Ctrl-C, and release."""

import os
from typing import TYPE_CHECKING, Callable, NamedTuple

from raftkv.errors import LockLost, NotHeld
from raftkv_cli import exit_codes
from raftkv_cli.held_command import GRACE_SECONDS, TTL_SECONDS, hold_until_signal, run_while_held
from raftkv_cli.output import named_bytes, write_message
from raftkv_cli.spec import Call, Option, positive_seconds, waiting_seconds
from raftkv_cli.waiting import CONFLICT, VERBOSE, acquire_patiently

if TYPE_CHECKING:
    from raftkv import Client
    from raftkv.recipes.queue_entry import Held


class Holding(NamedTuple):
    """What one of these verbs holds, and its words for that."""

    verb: str
    variable: str
    """The beginning of the names in the command's environment."""
    subject: str
    """As in "the lock was lost"."""
    when_killed: str
    """What happens after --ttl."""

    @property
    def options(self) -> tuple[Option, ...]:
        """Those that all three have."""
        ttl = f"time until {self.when_killed} if this process is killed (default 10)"
        grace = f"when {self.subject} is lost: time between SIGTERM and SIGKILL for COMMAND (default 5)"
        return (
            Option(
                "--wait", "maximum time to wait (0: not at all; default: no limit)", "SECONDS", convert=waiting_seconds
            ),
            CONFLICT,
            VERBOSE,
            Option("--ttl", ttl, "SECONDS", convert=positive_seconds),
            Option("--grace", grace, "SECONDS", convert=positive_seconds),
        )

    def run(
        self,
        call: Call,
        client: "Client",
        held: "Held",
        what: str,
        acquire: Callable[[float | None], object],
        release: Callable[[], None],
        describe: Callable[[], str],
    ) -> int:
        """Returns the exit code. `what` names it for people, as "lock merge"; `describe` says what it waits for."""
        name, was_lost = call.arguments["NAME"], False
        try:
            acquire_patiently(call, self.verb, client, os.fsencode(name), acquire, describe)
            if call.rest:
                values = {"NAME": name, "KEY": os.fsdecode(held.key), "TOKEN": str(held.token)}
                environment = {f"{self.variable}_{each}": value for each, value in values.items()}
                grace = call.seconds("--grace", GRACE_SECONDS)
                code = run_while_held(call.rest, environment, held.lost, grace, is_valid=lambda: held.valid_for > 0)
            else:
                document = {**named_bytes("key", held.key), "token": held.token}
                hold_until_signal(call, document, str(held.token), held.lost, what)
                code = exit_codes.OK
        finally:
            try:
                release()
            except LockLost:
                was_lost = True
            except NotHeld:
                pass  # it was not acquired
        if not was_lost:
            return code
        cause = f"its lease could not be renewed for {call.seconds('--ttl', TTL_SECONDS):g} s, or was revoked"
        write_message(self.verb, f"lock_lost: {self.subject} was lost: {cause}")
        return exit_codes.FAILED
