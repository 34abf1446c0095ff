"""Counts how much of a limited resource each holder (such as a user) has, and whether it has used up its share.

A holder's share is a percentage of what the other holders do not use. Shares therefore need no configuration. One
holder alone can use most of a limit, but something is always left for the next holder.
"""

from typing import Final, Hashable, Mapping, Sequence

SHARE_PERCENT: Final = 80
LAST_PERCENT: Final = 10
"""The last LAST_PERCENT percent of a limit are reserved for holders that use little."""
LAST_SHARE_PERCENT: Final = 20


def is_over_share(own: int, free: int, percent: int = SHARE_PERCENT) -> bool:
    """Whether a holder's usage `own` has reached `percent` of what it could have: `own` plus the unused `free`.

    The last free unit is reserved for a holder that uses nothing yet.
    """
    return own > 0 and (free <= 1 or 100 * own >= percent * (own + free))


def is_over_last_share(own: int, free: int, limit: int) -> bool:
    """Whether a limit is nearly exhausted (at most LAST_PERCENT percent free) and this holder may take no more.

    A holder's share then drops from SHARE_PERCENT to LAST_SHARE_PERCENT. Otherwise three holders could exhaust the
    limit, by each taking SHARE_PERCENT of what is left.
    """
    return 100 * free <= LAST_PERCENT * limit and is_over_share(own, free, LAST_SHARE_PERCENT)


def share_text(holder: str, own: int, what: str, limit_name: str, limit: int) -> str:
    """The start of the error message for a holder that has reached its share of a limit."""
    return f"{holder} has {own} {what}, which is its share of {limit} ({limit_name})"


class Tally:
    """How much of a limited resource each holder (such as a user) has.

    `by_role` has the total of each role's users, for the roles that were passed to `group_by`.
    """

    __slots__ = ("_amounts", "_roles_of", "by_role", "total")

    def __init__(self) -> None:
        self._amounts: dict[Hashable, int] = {}
        self._roles_of: Mapping[Hashable, Sequence[str]] = {}
        self.by_role: dict[str, int] = {}
        self.total = 0

    def of(self, holder: Hashable) -> int:
        return self._amounts.get(holder, 0)

    def largest_user(self) -> str | None:
        """The user that has the most; None if no user has anything."""
        return max((holder for holder in self._amounts if isinstance(holder, str)), key=self.of, default=None)

    def add(self, holder: Hashable, amount: int) -> None:
        """Add an amount, which may be negative. A holder of None or "" (anonymous, or a member) is not counted."""
        if not holder:
            return
        self.total += amount
        if left := self._amounts.get(holder, 0) + amount:
            self._amounts[holder] = left
        else:
            self._amounts.pop(holder, None)
        for role in self._roles_of.get(holder, ()):
            self.by_role[role] = self.by_role.get(role, 0) + amount

    def group_by(self, roles_of: Mapping[Hashable, Sequence[str]]) -> None:
        """From now on, also keep a total per role in `by_role`. `roles_of` gives the roles of each user."""
        self._roles_of, self.by_role = roles_of, {}
        for user, roles in roles_of.items():
            for role in roles:
                self.by_role[role] = self.by_role.get(role, 0) + self.of(user)
