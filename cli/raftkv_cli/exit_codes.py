"""Exit codes, the exceptions that abort a verb, and the mapping from the client's errors to exit codes.

Scripts rely on the numbers; docs/reference/cli.md lists them. A request that may have been applied always gives 5,
whatever the error. So does an outage after a part of a command, for which 4 would say that nothing was changed.
"""

from raftkv.client.sansio.outcome import is_partial, request_may_have_happened
from raftkv.errors import RaftKVError

OK = 0
FAILED = 1
USAGE = 2
NOT_FOUND = 3
NOT_DONE = 4
UNKNOWN = 5
SIGNALLED = 128
"""A process that a signal kills exits with this number plus the signal's number, as in a shell."""
INTERRUPTED = 130
BROKEN_PIPE = 141

NOT_DONE_CODES = frozenset(
    {"no_quorum", "unreachable", "not_leader", "shutting_down", "deadline_exceeded", "not_acquired"}
)
"""Error codes that give NOT_DONE: the request was not served, or the wait for a lock or the like ran out."""


NOT_FOUND_CODES = frozenset(
    {"key_not_found", "lease_not_found", "job_not_found", "pool_not_found", "pool_request_not_found"}
)


class UsageError(Exception):
    """The command line is invalid: one line on stderr, exit code 2."""


class Failed(Exception):
    """The verb failed for an expected reason: one line on stderr, exit code 1."""


def exit_code_of(error: RaftKVError, *, writes: bool) -> int:
    """Returns the exit code for an error. `writes`: the verb can change the cluster."""
    if writes and request_may_have_happened(error):
        return UNKNOWN
    if is_partial(error):
        return UNKNOWN if error.code in NOT_DONE_CODES else FAILED
    if error.code in NOT_FOUND_CODES:
        return NOT_FOUND
    if error.code == "config":
        return USAGE
    return NOT_DONE if error.code in NOT_DONE_CODES else FAILED
