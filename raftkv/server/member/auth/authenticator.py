"""Authentication for all protocols: turns passwords, tokens and client certificates into a Caller.

Passwords are verified in a thread with a bounded queue (password_verifier.py). A refusal takes at least
`login_refusal_ms`, and as long for an unknown user as for a wrong password, so timing does not reveal user names.

Before it verifies a password, the member catches up with all acknowledged writes. If that takes too long, it uses its
own, possibly stale user list. The client can then read only equally stale data, and the leader checks its writes.
"""

import asyncio
import logging
from functools import partial
from typing import Callable, Final, Protocol

from raftkv.common.input_text import without_password
from raftkv.common.limits import Limits
from raftkv.common.units import Milliseconds
from raftkv.errors import (
    AuthFailed,
    AuthNotEnabled,
    AuthOldRevision,
    DeadlineExceeded,
    InsecurePeers,
    InvalidAuthToken,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftKVError,
)
from raftkv.server.member.answer_waiter import ask
from raftkv.server.member.auth.password_verifier import PasswordVerifier
from raftkv.server.member.auth.tokens import UNKNOWN_INDEX, Tokens, digest_of, draw_token, index_of, revocation_of
from raftkv.server.replica.service import Service
from raftkv.server.replica.watch_service import BARRIER
from raftkv.server.store.store import Store
from raftkv.server.store.tally import Tally, is_over_share, share_text
from raftkv.server.support import audit_log
from raftkv.wire import builders
from raftkv.wire.identity import ANONYMOUS, NEVER_OUTDATED, Caller
from raftkv.wire.passwords import hash_password

log = logging.getLogger("raftkv.authn")

# For an unknown user, the password is checked against this hash, so that the login takes as long as for a real user. No
# password matches it.
DUMMY_HASH: Final = "scrypt$14$8$1$bm9ib2R5J3Mgc2FsdCEhIQ==$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="

STEP_TIMEOUT_MS: Final[Milliseconds] = 5_000
# A login waits at most this long for the member to catch up. That is well below a client's timeout, so that `raftkv
# doctor` can still log in at a lagging member.
LOGIN_CATCH_UP_MS_MAX: Final[Milliseconds] = 1_000
REFRESH_SECONDS: Final = 1.0
TOKEN_POLL_SECONDS: Final = 0.01
TOKEN_WAIT_SECONDS_MAX: Final = 2.0
WAITING_LOOKUPS_MAX: Final = 1_024

OnCaller = Callable[[Caller | RaftKVError], None]


async def caller_from(look_up: Callable[[OnCaller], None]) -> Caller:
    """Call `look_up` with a callback, and wait for the Caller that it passes to that callback. Raises RaftKVError."""
    found: asyncio.Future[Caller | RaftKVError] = asyncio.get_running_loop().create_future()
    look_up(lambda result: None if found.done() else found.set_result(result))
    caller = await found
    if isinstance(caller, RaftKVError):
        raise caller
    return caller


class HasStore(Protocol):
    """Holds the member's current store, which may be replaced (server/storage/storage.py)."""

    store: Store


class Authenticator:
    """Authenticates the clients of one member, and counts their logins."""

    def __init__(
        self,
        holder: HasStore,
        service: Service,
        limits: Limits,
        *,
        loop: asyncio.AbstractEventLoop,
        allow_insecure_peers: bool,
    ) -> None:
        self._holder = holder
        self._service = service
        self._limits = limits
        self._loop = loop
        self._allow_insecure_peers = allow_insecure_peers
        # Whether members authenticate each other (mutual TLS on the peer port). The creator of this object replaces
        # this default.
        self.peers_are_secure: Callable[[], bool] = lambda: False
        self.tokens = Tokens(lambda: holder.store.auth, loop.time, limits.token_ttl_ms / 1000, limits.tokens_max)
        self._password_verifier = PasswordVerifier(loop, limits.logins_pending_max)
        self._waiting_lookups = 0
        self._connections = Tally()
        self._tasks: set[asyncio.Task[None]] = set()
        self._refresh_timer: asyncio.TimerHandle | None = None
        self.logins = self.logins_refused = 0

    def start(self) -> None:
        """Start the timer that picks up newly issued tokens and drops expired ones."""
        self._refresh()

    def _refresh(self) -> None:
        self.tokens.refresh()
        self._refresh_timer = self._loop.call_later(REFRESH_SECONDS, self._refresh)

    def close(self) -> None:
        """Refuse new logins and cancel the running ones."""
        if self._refresh_timer is not None:
            self._refresh_timer.cancel()
        for task in self._tasks:
            task.cancel()
        self._password_verifier.close()

    def count_connection(self, former: str | None, user: str | None) -> Overloaded | None:
        """Move one connection from the count of the user `former` to that of `user` (None when the connection closes).

        Returns an error, and changes nothing, if `user` would exceed its fair share of `client_connections_max` (see
        `is_over_share`).
        """
        connections, limit = self._connections, self._limits.client_connections_max
        own = connections.of(user)
        has_share = not self._holder.store.auth.has_root_role(user)
        if has_share and user != former and is_over_share(own, limit - connections.total):
            text = share_text(f"user {user!r}", own, "connections to this member", "client_connections_max", limit)
            return Overloaded(f"{text}: use fewer clients, or another member", details={"user": user})
        connections.add(former, -1)
        connections.add(user, 1)
        return None

    # Logging in.

    async def log_in(self, name: str, password: str, address: str = "") -> Caller:
        """Verify a password. `address` is that of the client, for the audit trail.

        Raises AuthFailed (after a deliberate delay), AuthNotEnabled or Overloaded. Catching up with the leader first
        may raise NoQuorum or another read error.
        """
        started_at = self._loop.time()
        try:
            caller = await self._compare(name, password, address)
        except AuthFailed:
            self.logins_refused += 1
            await asyncio.sleep(max(0.0, started_at + self._limits.login_refusal_ms / 1000 - self._loop.time()))
            raise
        self.logins += 1
        return caller

    @property
    def logins_turned_away(self) -> int:
        """Logins that were refused because too many were waiting."""
        return self._password_verifier.turned_away

    def begin_login(self, name: str, password: str, done: OnCaller, address: str = "") -> None:
        """`log_in` for callers without a coroutine: `done` is called once, later."""

        async def run() -> None:
            try:
                found: Caller | RaftKVError = await self.log_in(name, password, address)
            except RaftKVError as error:
                found = error
            done(found)

        task = self._loop.create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    async def authenticate(self, name: str, password: str, address: str = "") -> str:
        """Verify a password and issue a token that is valid on every member. Raises like `log_in`."""
        return await self._issue_token(await self.log_in(name, password, address))

    async def authenticate_browser(self, name: str, password: str, address: str = "") -> str:
        """Like `authenticate`, but without a majority the token is valid on this member only.

        Such a token allows what the password allows here, and becomes invalid when a change of its user is applied.
        """
        caller = await self.log_in(name, password, address)
        try:
            return await self._issue_token(caller)
        except (NoQuorum, NotLeader, DeadlineExceeded, OutcomeUnknown):
            token = draw_token()
            self.tokens.keep(digest_of(token), caller)
            return f"{token}.0"  # No log entry issues it, so no member waits for one.

    async def _issue_token(self, caller: Caller) -> str:
        token = draw_token()
        command = builders.issue_token(caller.user, caller.auth_revision, digest_of(token))
        await ask(self._service.forward, command, self._service.deadline(STEP_TIMEOUT_MS), size_bytes=512)
        if self._service.read_block is not None:
            # This member cannot catch up, so it will not apply the log entry that issues the token. Failing the login
            # would not help, because etcd's clients do not retry it at another member. So the token is accepted here
            # directly. That is safe, because the leader has checked that the password is still current.
            self.tokens.keep(digest_of(token), caller)
            return f"{token}.{UNKNOWN_INDEX}"
        await self._catch_up(STEP_TIMEOUT_MS)
        return f"{token}.{self._holder.store.applied_index}"

    async def revoke(self, token: str) -> None:
        """Revoke a token on every member. Does nothing if it is not valid here, so that only a login can cause a write.

        Raises RaftKVError if the others cannot be told. The token is then revoked only on this member.
        """
        try:
            caller = await caller_from(partial(self.look_up, token))
        except InvalidAuthToken:
            return
        if caller.user is not None:
            digest = digest_of(token)
            self.tokens.drop(digest)
            command = builders.issue_token(caller.user, caller.auth_revision, revocation_of(digest))
            await ask(self._service.forward, command, self._service.deadline(STEP_TIMEOUT_MS), size_bytes=512)

    async def hash_password(self, password: str) -> str:
        """The hash to store for a new password. Raises InvalidRequest, Overloaded."""
        text: str = await self._password_verifier.run(lambda: hash_password(password))
        return text

    async def _compare(self, name: str, password: str, address: str) -> Caller:
        behind: RaftKVError | None = None
        try:
            await self._catch_up(LOGIN_CATCH_UP_MS_MAX)
        except RaftKVError as error:
            behind = error
        auth = self._holder.store.auth
        if not auth.enabled:
            raise behind or AuthNotEnabled()
        revision = auth.revision
        user = auth.users.get(name)
        text = user.password if user is not None and user.password else DUMMY_HASH
        shown = without_password(name) if user is None else name
        try:
            matches = await self._password_verifier.verify(password, text)
        except Overloaded as error:
            audit_log.record(shown, address, audit_log.LOGIN, "", audit_log.REFUSED, reason=error.code)
            raise
        if user is None or user.no_password or not matches:
            detail = self._reason(name)
            audit_log.record(
                shown, address, audit_log.LOGIN, "", audit_log.REFUSED, reason=AuthFailed.code, detail=detail
            )
            raise behind or AuthFailed()
        if not self._holder.store.auth.is_current(name, revision):
            raise AuthOldRevision("the user was changed during the login")
        return Caller(name, revision)

    def _reason(self, name: str) -> str:
        """Why a login was refused: for the log only, because the answer must not reveal which users exist."""
        user = self._holder.store.auth.users.get(name)
        if user is None:
            return "there is no such user"
        return "the user has no password and logs in with a certificate" if user.no_password else "wrong password"

    # Tokens and certificates.

    def caller(self, token: str | None) -> Caller:
        """The user of a token; ANONYMOUS without a token or while authentication is disabled.

        Raises InvalidAuthToken.
        """
        if not token or not self._holder.store.auth.enabled:
            return ANONYMOUS
        return self.tokens.use(token)

    def look_up(self, token: str | None, found: OnCaller, deadline: float = 0.0) -> None:
        """Look up the user of a token. If the log entry that issues the token is not applied here yet, wait for it.

        `found` is called once, usually before this returns.
        """
        caller: Caller | RaftKVError
        try:
            caller = self.caller(token)
        except InvalidAuthToken as error:
            deadline = deadline or self._loop.time() + TOKEN_WAIT_SECONDS_MAX
            # The token may be unknown only because this member has not applied the log entry that issues it. Wait for
            # that entry. If this member cannot catch up, fail instead, so that the client logs in at another member.
            is_coming = index_of(token or "") > self._holder.store.applied_index and self._service.read_block is None
            if is_coming and self._loop.time() < deadline and self._waiting_lookups < WAITING_LOOKUPS_MAX:
                self._waiting_lookups += 1
                self._loop.call_later(TOKEN_POLL_SECONDS, self._look_up_again, token, found, deadline)
                return
            caller = error
        found(caller)

    def _look_up_again(self, token: str | None, found: OnCaller, deadline: float) -> None:
        self._waiting_lookups -= 1
        self.look_up(token, found, deadline)

    def caller_of_certificate(self, common_name: str) -> Caller:
        """The user named by a client certificate; used if there is no token.

        Whether the user exists is checked with each command.
        """
        return Caller(common_name, NEVER_OUTDATED) if common_name else ANONYMOUS

    # Users and roles.

    @property
    def auth_revision(self) -> int:
        """The auth revision (the version of the users and roles) that this member has applied."""
        return self._holder.store.auth.revision

    def check_peers(self) -> None:
        """Raises InsecurePeers if anyone could write through the peer port; then authentication cannot be enabled."""
        if not (self._allow_insecure_peers or self.peers_are_secure()):
            raise InsecurePeers(
                "members do not authenticate each other, so anyone who reaches a peer port could write anything: "
                "configure mutual TLS, or set allow_insecure_peers if only members can reach the peer ports"
            )

    async def _catch_up(self, timeout_ms: Milliseconds) -> None:
        """Wait until this member has applied all writes acknowledged so far. Raises RaftKVError."""
        await ask(self._service.submit_reads, BARRIER, self._service.deadline(timeout_ms))

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("login failed with an internal error", exc_info=error)
