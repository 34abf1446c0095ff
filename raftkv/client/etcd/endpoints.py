"""Chooses the endpoint for all calls of one client: the same member for as long as it answers, then the next one.

All calls and threads share the choice.
"""

from typing import Final, Sequence

BACKOFF_S_MIN: Final = 0.02
BACKOFF_S_MAX: Final = 0.5
NO_LOGIN: Final = "-"


class EndpointRotation:
    """The endpoints, and the auth token, which is valid at all of them."""

    __slots__ = ("_position", "addresses", "login", "token")

    def __init__(self, addresses: Sequence[str], login: tuple[str, str] | None) -> None:
        self.addresses = tuple(addresses)
        self.login = login
        self.token = ""
        """The auth token. It is empty before the login, and NO_LOGIN if authentication is disabled."""
        self._position = 0

    @property
    def current(self) -> str:
        return self.addresses[self._position]

    def on_failed(self, address: str) -> None:
        """Move on to the next endpoint, unless another call has done so already."""
        if address == self.current:
            self._position = (self._position + 1) % len(self.addresses)

    def pause_s(self, failures: int, drawn: float) -> float:
        """Return the pause before the next attempt. `drawn` is a random number from 0 to 1, for jitter.

        There is no pause until every endpoint has been tried. After that, the pause grows with each round.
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
