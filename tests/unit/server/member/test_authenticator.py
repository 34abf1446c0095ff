"""Logins, tokens and certificates, on a store to which the test applies entries directly."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
import pytest_asyncio

from raftkv.common.limits import Limits
from raftkv.errors import (
    AuthFailed,
    AuthNotEnabled,
    AuthOldRevision,
    DeadlineExceeded,
    InsecurePeers,
    InvalidAuthToken,
    InvalidRequest,
    NoQuorum,
    Overloaded,
    PermissionDenied,
    RaftKVError,
    ShuttingDown,
    Unreachable,
    UserEmpty,
)
from raftkv.server.member.auth import authenticator, password_verifier
from raftkv.server.member.auth.authenticator import Authenticator
from raftkv.server.member.auth.tokens import Tokens, digest_of, draw_token, index_of, revocation_of
from raftkv.server.protocols.http.auth import caller_of, make_authorizer
from raftkv.server.store.auth.users import IssuedToken
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.support import audit_log
from raftkv.wire.identity import ANONYMOUS, Caller
from raftkv.wire.passwords import hash_password, is_password_hash, verify_password
from raftkv.wire.protocol import CHANGE_MEMBERS, STATUS
from raftkv.wire.users import (
    AUTH_DISABLE,
    AUTH_ENABLE,
    ROLE_ADD,
    USER_ADD,
    USER_CHANGE_PASSWORD,
    USER_DELETE,
    USER_GRANT_ROLE,
)
from tests.support.cases import first_quick
from tests.unit.hashes import HASH
from tests.unit.server.store.stores import Driver

LIMITS = Limits(map_bytes=1 << 26, login_refusal_ms=1, logins_pending_max=2, tokens_max=3, token_ttl_ms=10_000)


class Service:
    """A single member that acknowledges everything at once, unless it is set to have no quorum."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.refusal: RaftKVError | None = None
        self.read_block: RaftKVError | None = None
        self.proposed: list[Any] = []

    @property
    def access(self) -> Any:
        return self.driver.store.access

    def deadline(self, timeout_ms: int) -> int:
        return timeout_ms

    def submit_reads(self, group: Any) -> None:
        if self.refusal is not None:
            group.refuse(self.refusal)
        else:
            group.sink.on_answers(group, [[0, 1, None]])

    def forward(self, group: Any) -> None:
        self.proposed.append(group.commands[0])
        if self.refusal is not None:
            group.refuse(self.refusal)
        else:
            group.sink.on_answers(group, self.driver.apply_groups([group.items()])[0])


class Logins:
    """Users ann and cert, and root; authentication is on."""

    def __init__(self, limits: Limits = LIMITS) -> None:
        self.driver = Driver(MemoryKeyspace())
        self.store = self.driver.store
        self.service = Service(self.driver)
        for command in (
            [USER_ADD, 0, "root", HASH, False],
            [USER_GRANT_ROLE, 0, "root", "root"],
            [USER_ADD, 0, "ann", HASH, False],
            [USER_ADD, 0, "cert", "", True],
            [AUTH_ENABLE, 0],
        ):
            self.do(command)
        self.authenticator = Authenticator(
            self,
            self.service,
            limits,
            loop=asyncio.get_running_loop(),
            allow_insecure_peers=False,
        )

    def do(self, command: list[Any]) -> None:
        user = "root" if self.store.access.is_on else None
        group = [None, False, 0, user, self.store.auth.revision, [command]]
        assert self.driver.apply_groups([group])[0][0][0] == 0


@pytest_asyncio.fixture
async def server() -> AsyncIterator[Logins]:
    server = Logins()
    yield server
    server.authenticator.close()


async def test_a_login(server: Logins) -> None:
    caller = await server.authenticator.log_in("ann", "secret")
    assert caller == Caller("ann", server.store.auth.revision)
    assert (server.authenticator.logins, server.authenticator.logins_refused) == (1, 0)


@pytest.mark.parametrize(
    ("name", "password", "error"),
    first_quick(
        [
            ("ann", "wrong", AuthFailed),
            ("ann", "", AuthFailed),
            ("bob", "secret", AuthFailed),
            ("", "", AuthFailed),
            ("cert", "", AuthFailed),
            ("cert", "secret", AuthFailed),
            ("ann", "x" * 5000, AuthFailed),
            ("\ud800", "\ud800", AuthFailed),
        ],
        2,
    ),
)
async def test_refused_logins_are_counted(server: Logins, name: str, password: str, error: type[RaftKVError]) -> None:
    with pytest.raises(error):
        await server.authenticator.log_in(name, password)
    assert (server.authenticator.logins, server.authenticator.logins_refused) == (0, 1)


@pytest.mark.slow
async def test_only_the_log_tells_why_a_login_was_refused(server: Logins, caplog: pytest.LogCaptureFixture) -> None:
    audit_log.end_periods()  # earlier tests have used up a part of the allowance
    caplog.clear()
    messages = set()
    for name in ("ann", "bob", "cert"):
        with pytest.raises(AuthFailed) as refused:
            await server.authenticator.log_in(name, "wrong")
        messages.add(refused.value.message)
    assert len(messages) == 1
    assert [record.audit["detail"] for record in caplog.records] == [
        "wrong password",
        "there is no such user",
        "the user has no password and logs in with a certificate",
    ]


@pytest.mark.slow
async def test_an_unknown_user_takes_as_long_as_a_wrong_password(
    server: Logins, monkeypatch: pytest.MonkeyPatch
) -> None:
    compared: list[str] = []

    def compare(password: str, text: str) -> bool:
        compared.append(text)
        return verify_password(password, text)

    monkeypatch.setattr(password_verifier, "verify_password", compare)
    usual = hash_password("secret")
    server.do([USER_CHANGE_PASSWORD, 0, "ann", usual])
    for name in ("ann", "bob", "cert"):
        with pytest.raises(AuthFailed):
            await server.authenticator.log_in(name, "wrong")
    assert len(compared) == 3
    assert all(is_password_hash(text) for text in compared), "each one takes the same work"
    assert {text.split("$")[1] for text in compared} == {usual.split("$")[1]}


@pytest.mark.slow
async def test_a_refusal_is_delayed(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Logins(Limits(map_bytes=1 << 26, login_refusal_ms=60_000))
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    monkeypatch.setattr(authenticator.asyncio, "sleep", sleep)
    with pytest.raises(AuthFailed):
        await server.authenticator.log_in("bob", "secret")
    await server.authenticator.log_in("ann", "secret")
    assert len(slept) == 1, "only the refused login is delayed"
    assert 30 < slept[0] <= 60
    server.authenticator.close()


async def test_no_login_while_authentication_is_disabled(server: Logins) -> None:
    server.do([AUTH_DISABLE, 0])
    with pytest.raises(AuthNotEnabled):
        await server.authenticator.log_in("ann", "secret")
    assert server.authenticator.logins_refused == 0


async def test_a_member_without_a_quorum_uses_the_users_it_knows(server: Logins) -> None:
    server.service.refusal = NoQuorum()
    assert (await server.authenticator.log_in("ann", "secret")).user == "ann"
    with pytest.raises(NoQuorum):
        await server.authenticator.log_in("ann", "newer")
    assert server.authenticator.logins_refused == 0, "the password may be right on another member"
    with pytest.raises(NoQuorum):
        await server.authenticator.authenticate("ann", "secret")


async def test_a_member_that_lags_answers_a_login_long_before_its_client_gives_up(server: Logins, monkeypatch) -> None:
    waited_ms = []

    def let_expire(group: Any) -> None:
        waited_ms.append(group.deadline_ms)
        group.refuse(DeadlineExceeded(may_have_happened=False))

    monkeypatch.setattr(server.service, "submit_reads", let_expire)
    assert (await server.authenticator.log_in("ann", "secret")).user == "ann"
    assert sum(waited_ms) <= 1_000


async def test_a_member_that_cannot_catch_up_issues_tokens_and_waits_for_none(server: Logins) -> None:
    server.service.read_block = Unreachable()
    server.service.submit_reads = lambda group: group.refuse(Unreachable())
    token = await server.authenticator.authenticate("ann", "secret")
    assert [issued.digest for issued in server.store.auth.take_issued()] == [digest_of(token)], "the others get it"
    assert index_of(token) > server.store.applied_index, "and wait for it"
    assert server.authenticator.caller(token).user == "ann"
    found: list[Caller | RaftKVError] = []
    server.authenticator.look_up(f"{draw_token()}.{server.store.applied_index + 1}", found.append)
    assert [type(result) for result in found] == [InvalidAuthToken]


async def test_a_login_fails_if_the_password_changes_meanwhile(server: Logins, monkeypatch: pytest.MonkeyPatch) -> None:
    def compare(password: str, text: str) -> bool:
        asyncio.run_coroutine_threadsafe(change(), loop).result()
        return True

    async def change() -> None:
        server.do([USER_CHANGE_PASSWORD, 0, "ann", HASH])

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(password_verifier, "verify_password", compare)
    with pytest.raises(AuthOldRevision):
        await server.authenticator.log_in("ann", "secret")


async def test_too_many_logins_are_refused(server: Logins) -> None:
    wrong = [server.authenticator.log_in("ann", f"wrong {number}") for number in range(5)]
    results = await asyncio.gather(*wrong, return_exceptions=True)
    assert [type(result) for result in results].count(Overloaded) == 3
    assert server.authenticator.logins_turned_away == 3
    assert (await server.authenticator.log_in("ann", "secret")).user == "ann", "there is room again"


@pytest.mark.slow
async def test_many_logins_of_one_user_need_one_verification(server: Logins, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a failover, all clients log in at once."""
    compared: list[str] = []

    def compare(password: str, text: str) -> bool:
        compared.append(password)
        return verify_password(password, text)

    monkeypatch.setattr(password_verifier, "verify_password", compare)
    callers = await asyncio.gather(*(server.authenticator.log_in("ann", "secret") for _ in range(50)))
    assert {caller.user for caller in callers} == {"ann"}
    await server.authenticator.log_in("ann", "secret")
    assert compared == ["secret"]
    for _ in range(2):
        with pytest.raises(AuthFailed):
            await server.authenticator.log_in("ann", "wrong")
    assert compared == ["secret", "wrong", "wrong"], "failures are not cached"
    server.do([USER_CHANGE_PASSWORD, 0, "ann", hash_password("newer")])
    with pytest.raises(AuthFailed):
        await server.authenticator.log_in("ann", "secret")
    assert (await server.authenticator.log_in("ann", "newer")).user == "ann"


async def test_concurrent_logins_share_a_failed_verification(server: Logins, monkeypatch: pytest.MonkeyPatch) -> None:
    server.authenticator._password_verifier.close()
    results = await asyncio.gather(
        *(server.authenticator.log_in("ann", "secret") for _ in range(3)), return_exceptions=True
    )
    assert [type(result) for result in results] == [ShuttingDown] * 3


@pytest.mark.slow
async def test_the_cache_is_limited(server: Logins, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(password_verifier, "REMEMBERED_MAX", 1)
    for name in ("ann", "root", "ann"):
        server.do([USER_CHANGE_PASSWORD, 0, name, hash_password("secret")])
        assert (await server.authenticator.log_in(name, "secret")).user == name
    assert len(server.authenticator._password_verifier._verified) == 1


async def test_a_token_belongs_to_its_user_and_the_log_has_only_its_digest(server: Logins) -> None:
    token = await server.authenticator.authenticate("ann", "secret")
    assert server.authenticator.caller(token) == Caller("ann", server.store.auth.revision)
    assert index_of(token) == server.store.applied_index
    letters = token.partition(".")[0].encode()
    assert len(letters) == 22
    assert not any(letters in entry.data for entry in server.driver.log)
    assert server.service.proposed[-1][-1] == digest_of(token)
    for bad in (token[1:], "x" + token, "nobody.5", "." + token, "x" * 5000, "\ud800.1"):
        with pytest.raises(InvalidAuthToken):
            server.authenticator.caller(bad)
    assert server.authenticator.caller(None) == server.authenticator.caller("") == ANONYMOUS
    other = token.partition(".")[0] + ".999"
    assert server.authenticator.caller(other).user == "ann", "the index is no secret"


async def test_changes_that_invalidate_tokens(server: Logins) -> None:
    tokens = [await server.authenticator.authenticate(name, "secret") for name in ("ann", "root")]
    server.do([ROLE_ADD, 0, "r"])
    assert server.authenticator.caller(tokens[0]).user == "ann", "not the change of a role"
    server.do([USER_CHANGE_PASSWORD, 0, "ann", HASH])
    with pytest.raises(InvalidAuthToken):
        server.authenticator.caller(tokens[0])
    assert server.authenticator.caller(tokens[1]).user == "root"
    again = await server.authenticator.authenticate("ann", "secret")
    server.do([USER_DELETE, 0, "ann"])
    server.do([USER_ADD, 0, "ann", HASH, False])
    with pytest.raises(InvalidAuthToken):
        server.authenticator.caller(again)
    server.do([AUTH_DISABLE, 0])
    assert server.authenticator.caller("anything at all") == ANONYMOUS, "the token is not checked"
    server.do([AUTH_ENABLE, 0])
    with pytest.raises(InvalidAuthToken):
        server.authenticator.caller(tokens[1])


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def tokens_of(server: Logins, clock: Callable[[], float]) -> Tokens:
    return Tokens(lambda: server.store.auth, clock, ttl_seconds=10, tokens_max=3)


async def test_each_use_extends_a_token(server: Logins) -> None:
    clock = Clock()
    tokens = tokens_of(server, clock)
    server.store.auth.issued.append(IssuedToken(digest_of("a.1"), "ann", server.store.auth.revision))
    tokens.refresh()
    for _ in range(5):
        clock.now += 9
        assert tokens.use("a.1").user == "ann"
    clock.now += 11
    with pytest.raises(InvalidAuthToken):
        tokens.use("a.1")
    assert len(tokens) == 0


async def test_the_number_of_tokens_is_limited(server: Logins) -> None:
    tokens = tokens_of(server, Clock())
    issued = [IssuedToken(digest_of(name), "ann", server.store.auth.revision) for name in "abcd"]
    server.store.auth.issued.extend(issued[:3])
    assert tokens.use("a").user == "ann"
    server.store.auth.issued.append(issued[3])
    assert [tokens.use(name).user for name in "acd"] == ["ann"] * 3
    with pytest.raises(InvalidAuthToken):
        tokens.use("b")


async def test_a_token_that_is_applied_twice_keeps_its_deadline(server: Logins) -> None:
    """After a defragmentation or a restart, the entry is applied again."""
    clock = Clock()
    tokens = tokens_of(server, clock)
    issued = IssuedToken(digest_of("a"), "ann", server.store.auth.revision)
    server.store.auth.issued.append(issued)
    tokens.refresh()
    clock.now = 9
    server.store.auth.issued.append(issued)
    tokens.refresh()
    clock.now = 11
    with pytest.raises(InvalidAuthToken):
        tokens.use("a")


async def test_a_revoked_token_stays_revoked_when_the_log_is_applied_again(server: Logins) -> None:
    tokens = tokens_of(server, Clock())
    digests = [digest_of("a"), digest_of("b"), revocation_of(digest_of("a"))]
    for applied in (digests, digests[2:], digests):
        server.store.auth.issued.extend(IssuedToken(digest, "ann", server.store.auth.revision) for digest in applied)
        assert tokens.use("b").user == "ann"
        with pytest.raises(InvalidAuthToken):
            tokens.use("a")


async def test_a_lookup_waits_for_a_token_that_is_not_applied_yet(server: Logins) -> None:
    """A token names the log index at which it was issued.

    Before a member has applied it, it cannot know whether the token is valid.
    """
    token = f"{draw_token()}.{server.store.applied_index + 1}"
    found: list[Caller | RaftKVError] = []
    arrived = asyncio.Event()
    server.authenticator.look_up(token, lambda result: (found.append(result), arrived.set())[0])
    assert found == []
    server.do([ROLE_ADD, 0, "r"])
    server.store.auth.issued.append(IssuedToken(digest_of(token), "ann", server.store.auth.revision))
    await asyncio.wait_for(arrived.wait(), 10)
    assert found == [Caller("ann", server.store.auth.revision)]
    server.authenticator.look_up("none.1", found.append)
    assert isinstance(found[-1], InvalidAuthToken), "a token with an applied index is known or invalid"
    server.authenticator.look_up(None, found.append)
    assert found[-1] == ANONYMOUS


async def test_certificates(server: Logins) -> None:
    caller = server.authenticator.caller_of_certificate("cert")
    assert caller.user == "cert"
    server.do([USER_CHANGE_PASSWORD, 0, "cert", HASH])
    server.do([AUTH_DISABLE, 0])
    server.do([AUTH_ENABLE, 0])
    server.store.access.check([STATUS], *caller)  # it does not end with passwords and tokens
    server.do([USER_DELETE, 0, "cert"])
    with pytest.raises(PermissionDenied):
        server.store.access.check([STATUS], *caller)
    assert server.authenticator.caller_of_certificate("") == ANONYMOUS, "not the user of members"


@pytest.mark.slow
async def test_hashing_of_new_passwords(server: Logins) -> None:
    assert verify_password("new", await server.authenticator.hash_password("new"))
    with pytest.raises(InvalidRequest):
        await server.authenticator.hash_password("x" * 5000)


async def test_insecure_peers(server: Logins) -> None:
    with pytest.raises(InsecurePeers):
        server.authenticator.check_peers()
    server.authenticator.peers_are_secure = lambda: True
    server.authenticator.check_peers()


async def test_issued_tokens_are_read_periodically(server: Logins, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the TTL of a token would start with its first use on this member, perhaps hours later."""
    monkeypatch.setattr(authenticator, "REFRESH_SECONDS", 0.001)
    server.authenticator.start()
    server.store.auth.issued.append(IssuedToken(digest_of("a"), "ann", server.store.auth.revision))
    async with asyncio.timeout(10):
        while not len(server.authenticator.tokens):
            await asyncio.sleep(0.001)


async def test_metrics(server: Logins) -> None:
    await server.authenticator.authenticate("ann", "secret")
    with pytest.raises(AuthFailed):
        await server.authenticator.log_in("ann", "wrong")
    server.authenticator.tokens.refresh()
    authenticator = server.authenticator
    assert (authenticator.logins, authenticator.logins_refused, len(authenticator.tokens)) == (1, 1, 1)
    assert authenticator.auth_revision == server.store.auth.revision


async def test_authentication_over_http(server: Logins) -> None:
    token = await server.authenticator.authenticate("ann", "secret")
    for header in (token, f"Bearer {token}", "Basic YW5uOnNlY3JldA=="):
        assert (await caller_of(server.authenticator, header)).user == "ann"
    for header, error in (
        ("Basic YW5uOndyb25n", AuthFailed),
        ("Basic !", InvalidAuthToken),
        ("Bearer x", InvalidAuthToken),
    ):
        with pytest.raises(error):
            await caller_of(server.authenticator, header)
    judge = make_authorizer(server.authenticator, server.service)
    assert (await judge([STATUS], token, "")).user == "ann"
    assert isinstance(await judge([STATUS], None, ""), UserEmpty)
    assert isinstance(await judge([CHANGE_MEMBERS, {}], token, ""), PermissionDenied)
    server.do([AUTH_DISABLE, 0])
    assert await judge([CHANGE_MEMBERS, {}], None, "") == ANONYMOUS


async def test_without_a_majority_only_a_browser_with_the_right_password_gets_a_token(server: Logins) -> None:
    server.service.refusal = NoQuorum()
    with pytest.raises(NoQuorum):
        await server.authenticator.authenticate("ann", "secret")
    with pytest.raises(NoQuorum):
        await server.authenticator.authenticate_browser("ann", "wrong")
    token = await server.authenticator.authenticate_browser("ann", "secret")
    assert server.authenticator.caller(token).user == "ann"
    server.do([USER_DELETE, 0, "ann"])
    with pytest.raises(InvalidAuthToken):
        server.authenticator.caller(token)
