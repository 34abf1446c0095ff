"""Login tokens of the etcd API, like etcd's simple tokens. They are kept in memory by their digests.

A token is issued through the log, so it is valid on every member. Each member keeps its own TTL for the token, and
renews it when the token is used there. A member forgets all tokens at a restart. A client whose token is unknown or
expired logs in again.

A logout goes through the log in the same way, as the token's digest with all bits inverted (`revocation_of`).
"""

import secrets
import string
from collections import OrderedDict
from hashlib import blake2b
from typing import Callable, Final

from raftkv.common.units import Index
from raftkv.errors import InvalidAuthToken
from raftkv.server.store.auth.users import Auth
from raftkv.wire.identity import Caller
from raftkv.wire.users import TOKEN_DIGEST_BYTES

LETTERS: Final = 22  # etcd uses 16. With an alphabet of 52, 22 letters give 125 bits.
TOKEN_CHARACTERS_MAX: Final = 128
# A token ends with a log index, and a member that is behind that index waits before it rejects the token as unknown.
# This value is used if the real index is not known. It is so high that every member is behind it.
UNKNOWN_INDEX: Final = 10**18


def draw_token() -> str:
    """The random part of a token."""
    return "".join(secrets.choice(string.ascii_letters) for _ in range(LETTERS))


def digest_of(token: str) -> bytes:
    """The digest that is stored for a token. The log index after the dot is not part of it."""
    letters = token.partition(".")[0].encode(errors="surrogatepass")
    return blake2b(letters, digest_size=TOKEN_DIGEST_BYTES).digest()


def revocation_of(digest: bytes) -> bytes:
    """The digest that, when it is issued, revokes the token with this digest. It is its own inverse."""
    return bytes(byte ^ 0xFF for byte in digest)


def index_of(token: str) -> Index:
    """The log index after the token's dot, or 0 if there is no valid one.

    A member that has applied this index has also applied the entry that issued the token.
    """
    text = token.rpartition(".")[2]
    return int(text) if len(text) < 20 and text.isascii() and text.isdigit() else 0


class Tokens:
    """The tokens known to this member, least recently used first."""

    def __init__(
        self, read_auth: Callable[[], Auth], time: Callable[[], float], ttl_seconds: float, tokens_max: int
    ) -> None:
        self._read_auth = read_auth
        self._time = time
        self._ttl_seconds = ttl_seconds
        self._tokens_max = tokens_max
        self._tokens: OrderedDict[bytes, tuple[Caller, float]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._tokens)

    def use(self, token: str) -> Caller:
        """The user of a token. Restarts its TTL. Raises InvalidAuthToken."""
        self.refresh()
        auth = self._read_auth()
        digest = digest_of(token) if len(token) <= TOKEN_CHARACTERS_MAX else b""
        known = self._tokens.get(digest)
        if known is None:
            raise InvalidAuthToken()
        caller = known[0]
        assert caller.user is not None, "tokens are issued to users"
        if not auth.is_current(caller.user, caller.auth_revision):
            del self._tokens[digest]
            raise InvalidAuthToken()
        self.keep(digest, caller)
        return caller

    def refresh(self) -> None:
        """Add newly issued tokens, and drop expired and revoked ones. Also called periodically."""
        now = self._time()
        while self._tokens:
            digest, (_, deadline) = next(iter(self._tokens.items()))
            if deadline > now:
                break
            del self._tokens[digest]
        auth = self._read_auth()
        if auth.issued:
            for issued in auth.take_issued():
                if (revoked := revocation_of(issued.digest)) in self._tokens:
                    self.drop(revoked)
                elif issued.digest not in self._tokens:
                    self.keep(issued.digest, Caller(issued.user, issued.auth_revision))

    def drop(self, digest: bytes) -> None:
        """Refuse the token from now on."""
        self._tokens.pop(digest, None)

    def keep(self, digest: bytes, caller: Caller) -> None:
        """Accept the token for a full TTL from now on."""
        self._tokens[digest] = (caller, self._time() + self._ttl_seconds)
        self._tokens.move_to_end(digest)
        if len(self._tokens) > self._tokens_max:
            self._tokens.popitem(last=False)
