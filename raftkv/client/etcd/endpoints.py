"""The endpoint that all calls of one client use: the same member while it answers, then the next one.

Shared by all calls and threads.
"""

from typing import Final, Sequence

BACKOFF_S_MIN: Final = 0.02
BACKOFF_S_MAX: Final = 0.5
NO_LOGIN: Final = "-"


class EndpointRotation:
    """The endpoints, and the token of the login, which is valid for all of them."""

    __slots__ = ("_position", "addresses", "login", "token")

    def __init__(self, addresses: Sequence[str], login: tuple[str, str] | None) -> None:
        self.addresses = tuple(addresses)
        self.login = login
        self.token = ""
        """Empty: not logged in yet. NO_LOGIN: authentication is disabled."""
        self._position = 0

    @property
    def current(self) -> str:
        return self.addresses[self._position]

    def on_failed(self, address: str) -> None:
        """Move on to the next endpoint, unless another call has done so already."""
        if address == self.current:
            self._position = (self._position + 1) % len(self.addresses)

    def pause_s(self, failures: int, drawn: float) -> float:
        """The pause before the next attempt: none while there are endpoints that were not tried, then longer after each
        round.
        """
        rounds = failures // len(self.addresses)
        if not rounds:
            return 0.0
        ceiling_s = min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2.0 ** min(rounds, 8))
        return ceiling_s * (0.5 + drawn / 2)

    @property
    def bearer(self) -> str:
        """The token to send with a call, or an empty text."""
        return "" if self.token == NO_LOGIN else self.token

    @property
    def needs_login(self) -> bool:
        return self.login is not None and not self.token
