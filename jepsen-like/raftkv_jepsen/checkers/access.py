"""Users and roles: each access must agree with the permissions at one moment between its call and its answer.

A subject is one user, one role and one key, and every operation on it is a step of one sequential object. So the
linearizability check covers everything: no access is allowed that begins after an acknowledged revocation, deletion or
password change, through any member and protocol; none is allowed before the grant; and a user with permission is not
refused. A second check needs no search, and names the revocation that was ignored.
"""

from dataclasses import replace
from typing import Any, Final, Iterable, NamedTuple, Sequence

from raftkv_jepsen.checkers.linearizability import by_key, check_linearizable
from raftkv_jepsen.checkers.models import Model
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.history import FAIL, OK, Operation

USER_ADD, USER_DELETE, PASSWORD = "user-add", "user-delete", "change-password"
GRANT, REVOKE, PERMIT, FORBID = "grant-role", "revoke-role", "permit", "forbid"
ROLE_ADD, ROLE_DELETE = "role-add", "role-delete"
ACCESS: Final = "access"
"""argument [protocol, what, password, value if one is written], result ALLOWED or DENIED."""
RECEIVED_WRITE: Final = "overheard"
"""A watcher received a write: argument [protocol, "read", password, value]."""
ROOT_WRITE: Final = "root-write"
"""A write by root; argument as for other writes."""
NOT_CHANGES: Final = frozenset({RECEIVED_WRITE, ROOT_WRITE})
ALLOWED, DENIED = "allowed", "denied"
DONE, NO = "done", "no"
COVERED: Final = {"read": ("read", "readwrite"), "write": ("write", "readwrite")}


class Subject(NamedTuple):
    """One user and one role.

    `password` None: no such user; `permitted` None: no such role, "": a role without permissions.
    """

    password: str | None = None
    has_role: bool = False
    permitted: str | None = None

    def allows(self, what: str, password: str) -> bool:
        """Whether a login with this password may do it."""
        return self.password == password and self.has_role and self.permitted in COVERED[what]


def _changed(subject: Subject, function: str, argument: Any) -> Subject | None:
    """The subject after the change; None when the change must be refused."""
    password, has_role, permitted = subject
    if function == USER_ADD:
        return None if password is not None else Subject(argument, False, permitted)
    if function == USER_DELETE:
        return None if password is None else Subject(None, False, permitted)
    if function == PASSWORD:
        return None if password is None else Subject(argument, has_role, permitted)
    if function == GRANT:
        return None if password is None or permitted is None else Subject(password, True, permitted)
    if function == REVOKE:
        return Subject(password, False, permitted) if password is not None and has_role else None
    if function == ROLE_ADD:
        return None if permitted is not None else Subject(password, has_role, "")
    if function == ROLE_DELETE:
        return None if permitted is None else Subject(password, False, None)
    if function == PERMIT:
        return None if permitted is None else Subject(password, has_role, argument)
    assert function == FORBID, function
    return Subject(password, has_role, "") if permitted else None


def _step(subject: Subject, operation: Operation) -> tuple[bool, Subject]:
    done = operation.outcome == OK
    if operation.function == ACCESS:
        what, password = operation.argument[1:3]
        return not done or subject.allows(what, password) == (operation.result == ALLOWED), subject
    after = _changed(subject, operation.function, operation.argument)
    fits = not done or (operation.result == DONE) == (after is not None)
    return fits, subject if after is None else after


SUBJECT: Final = Model("users and roles", Subject(), _step)


def check_access(operations: Iterable[Operation]) -> list[Verdict]:
    """Each key is a subject. A password is never reused."""
    operations = list(operations)
    steps = [operation for operation in operations if operation.function not in NOT_CHANGES]
    return [check_linearizable(steps, SUBJECT), check_revoked_access(operations)]


def check_revoked_access(operations: Iterable[Operation]) -> Verdict:
    """Every allowed access needs a user with that password, its role, and a permission.

    Each must have been granted and not certainly revoked.
    """
    verdict = Verdict("no access after its revocation")
    allowed_count = denied_count = received_count = 0
    for part in by_key(operations).values():
        accesses = [o for o in part if o.function == ACCESS and o.outcome == OK]
        received = list(_received_writes(part))
        received_count += len(received)
        changes = [o for o in part if o.function not in (ACCESS, *NOT_CHANGES) and o.outcome != FAIL and o.result != NO]
        denied_count += sum(o.result == DENIED for o in accesses)
        allowed = [o for o in accesses if o.result == ALLOWED]
        allowed_count += len(allowed)
        for access in (*allowed, *received):
            what, password = access.argument[1:3]
            for needed, grants, revocations in (
                ("a user with that password", _password(password), (USER_DELETE, PASSWORD)),
                ("its role", {(GRANT, None)}, (REVOKE, USER_DELETE, ROLE_DELETE)),
                ("a permission", {(PERMIT, kind) for kind in COVERED[what]}, (FORBID, ROLE_DELETE, PERMIT)),
            ):
                last = _last_revocation(access, changes, grants, revocations)
                if last is not None:
                    verdict.fail(f"{access.key}: allowed without {needed}: {access}", [*last, access])
    verdict.detail = f"{allowed_count} accesses allowed, {denied_count} refused, {received_count} events of writes"
    return verdict


def _received_writes(part: Sequence[Operation]) -> Iterable[Operation]:
    """The events of a watcher, as accesses that last from the beginning of the write: the permission was checked within
    that time.
    """
    begun = {o.argument[3]: o.invoked_ns for o in part if o.function in (ACCESS, ROOT_WRITE) and len(o.argument) > 3}
    for received in (o for o in part if o.function == RECEIVED_WRITE):
        yield replace(received, invoked_ns=begun.get(received.argument[3], received.invoked_ns))


def _password(password: str) -> set[tuple[str, Any]]:
    return {(USER_ADD, password), (PASSWORD, password)}


def _is_grant(change: Operation, grants: set[tuple[str, Any]]) -> bool:
    return (change.function, None) in grants or (change.function, change.argument) in grants


def _last_revocation(
    access: Operation, changes: Sequence[Operation], grants: set[tuple[str, Any]], revocations: Sequence[str]
) -> list[Operation] | None:
    """The acknowledged revocation that proves that the grant was gone during the whole access; [] without any grant;
    None without proof.
    """
    granted = [o for o in changes if _is_grant(o, grants) and o.invoked_ns <= access.completed_ns]
    if not granted:
        return []
    revoked = [
        o
        for o in changes
        if o.function in revocations
        and not _is_grant(o, grants)
        and o.outcome == OK
        and o.completed_ns < access.invoked_ns
    ]
    for revocation in sorted(revoked, key=lambda o: o.invoked_ns, reverse=True):
        if all(grant.completed_ns < revocation.invoked_ns for grant in granted):
            return [revocation]
    return None
