# generate-blocking: rewrite blocking/kept_lease.py
"""A lease that is kept alive while its block runs. lease_schedule.py plans the renewals, lease_keepalive.py sends them.

A program that takes a lock repeatedly would grant and revoke a lease each time. To save that, a released lock leaves
its lease idle, without keys and without renewals, and the client reuses it when it next acquires the same lock. A
lease serves only one lock name, and one holder at a time. So revoking a lease, however late, never releases a
different lock, and a lock whose release has failed is still freed with its lease.
"""

from contextlib import ExitStack, nullcontext, suppress
from types import TracebackType
from typing import Awaitable, Callable, Final, Protocol
from weakref import WeakMethod

from raftkv.client.aio.lease_keepalive import ANY_FAILURE, Event, clock
from raftkv.client.engine import Renewer
from raftkv.client.options import LanTimeout, release_timeout
from raftkv.client.process import fork
from raftkv.client.process.pickling import refuse_pickle
from raftkv.client.process.reprs import shown
from raftkv.client.results import GrantedLease, TxnResult, granted_lease, txn_result
from raftkv.client.sansio import tracing
from raftkv.client.sansio.lease_schedule import Renewal
from raftkv.client.sansio.requests import draw, draw_lease_id, lease_grant, leased_txn
from raftkv.client.sansio.txn import CreateRevision, Delete, Txn
from raftkv.common.guesses import advises_on_names
from raftkv.common.units import Revision
from raftkv.errors import (
    InvalidRequest,
    LeaseExists,
    LeaseNotFound,
    NoSpace,
    OutcomeUnknown,
    PermissionDenied,
    RaftKVError,
    TooManyLeases,
    Unsupported,
)
from raftkv.wire.commands import RESERVED, Answer, Command
from raftkv.wire.layouts import LeasedTxnAnswer, view
from raftkv.wire.leased_txn import put_of

WITHDRAW_S: Final = LanTimeout(2.0)
"""The timeout for revoking a lease that is no longer needed. It is short, because the lease also expires by itself."""
IDLE_MAX: Final = 8
"""The maximum number of idle leases for each lock name and TTL."""
IDLE_NAMES_MAX: Final = 64
IDLE_TTL_S_MAX: Final = 60.0
"""Leases with a longer TTL are not left idle: only `close` revokes an idle lease, so it has to expire soon."""
REUSE_TTL_SHARE_MIN: Final = 0.9
"""An idle lease is renewed before reuse if less than this share of its TTL is left: holders rely on nearly all of it.
"""


class AsyncLeaseClient(Protocol):
    """What a kept lease uses of its client."""

    _idle_leases: dict[tuple[int, float, str], list[Renewal]]

    @property
    def _timeout_s(self) -> float: ...

    def _check_loop(self) -> None: ...

    def _write(self, command: Command, timeout: float | None) -> Awaitable[Answer]: ...

    def txn(self) -> Txn[Awaitable[TxnResult]]: ...

    async def lease_grant(self, ttl: float, *, lease_id: int, timeout: float | None) -> GrantedLease: ...

    async def lease_keep_alive_once(self, lease_id: int, *, timeout: float | None) -> float: ...

    async def lease_revoke(self, lease_id: int, *, timeout: float | None = None) -> int: ...


@advises_on_names("kept lease")
class AsyncKeptLease:
    """A lease that is kept alive while its `async with` block runs. `kv.lease` makes one.

    The lease is granted on entry and revoked on exit, and can be entered only once. Losing it does not interrupt the
    block, so check `lost` or `valid_for` before work that relies on its keys.

    `lost`, `at_risk` and `valid_for` read the clock, so they are correct immediately after the program was stopped or
    its machine was suspended.

    Attributes:
        lost: An event that is set when the lease has expired or may have, so that its keys may belong to another
            client. It is never cleared, and is always set in a forked child.
        at_risk: An event that is set while a renewal is overdue, that is, when half of the TTL has passed since the
            last renewal. It is cleared when a renewal succeeds.
    """

    __reduce__ = refuse_pickle
    __repr__ = shown

    def __init__(
        self,
        client: AsyncLeaseClient,
        get_renewer: Callable[[], Renewer],
        ttl: float,
        timeout: float | None = None,
        shared_id: int = 0,
        draw_id: Callable[[], int] = draw_lease_id,
    ) -> None:
        self.lost = Event()
        self.at_risk = Event()
        self._client = client
        self._get_renewer = get_renewer
        self._ttl = ttl
        self._timeout = timeout
        self._shared_id = shared_id
        self._draw_id = draw_id
        self._renewal: Renewal | None = None
        self._renewer: Renewer | None = None
        self._idle: list[Renewal] | None = None
        """The list of idle leases that this lease joins when it is released. None means that it is revoked instead."""
        self._reused: Renewal | None = None
        """The idle lease that this object will reuse when it is entered."""
        self._on_lost: set[Callable[[], None]] = set()
        """Called when the lease is lost, in any thread. They must not block."""
        self._is_loss_harmless = False
        self._uses_reserve = False
        """Whether the lease backs a lock, a claim or another hold, for which the cluster reserves some of its leases.
        """
        self._first_txn: Callable[[int], Command] | None = None
        """Given the lease's id, makes a transaction that puts its first key. It is sent with the grant, if possible."""
        self._first_written: tuple[bytes, TxnResult] | None = None
        """The key that was put with the grant, and the result of its transaction."""
        self._is_ended = False
        """Whether the lease was revoked, dropped or left idle. That must happen once: a later lock may have its id."""

    @property
    def id(self) -> int:
        """The id of the lease, for passing to other clients. `put(..., lease=lease)` also takes the lease itself."""
        return self._entered().lease_id

    @property
    def ttl(self) -> float:
        """The TTL in seconds that the cluster grants with each renewal."""
        return self._entered().ttl_s

    @property
    def valid_for(self) -> float:
        """The number of seconds from now for which the lease is certain to live, even without a renewal.

        It is 0 once the lease is lost. Time during which the machine was suspended counts as elapsed.
        """
        renewal = self._entered()
        return 0.0 if renewal.lost or self.lost.is_set() else max(0.0, renewal.ends_at - clock())

    async def __aenter__(self) -> "AsyncKeptLease":
        if self._renewal is not None:
            raise InvalidRequest("this lease was entered already: use a new one, `async with kv.lease(ttl) as lease:`")
        self.lost.adopt()  # the object may have been made before a fork
        self.at_risk.adopt()
        sent_at, reused = clock(), self._reused
        lease_id = reused.lease_id if reused else self._shared_id or self._draw_id()
        in_flight = ExitStack()
        try:
            if reused and reused.valid_until - sent_at > REUSE_TTL_SHARE_MIN * reused.ttl_s:
                ttl, renewed_at = reused.ttl_s, reused.valid_until - reused.ttl_s
            elif reused and (ttl := await self._renew(lease_id)):
                renewed_at = sent_at
            else:
                if reused:  # all processes that are restored from one memory snapshot would grant this id again
                    lease_id = self._draw_id()
                if self._first_txn is not None:  # the lease has a key before the renewer gets it
                    in_flight.enter_context(self._get_renewer().granting(lease_id))
                ttl, renewed_at = await self._grant_and_write(lease_id) or await self._grant(lease_id), sent_at
            self._renewal = Renewal(lease_id, ttl, renewed_at, draw, self._on_change, shared=bool(self._shared_id))
            self._renewal.is_loss_harmless = self._is_loss_harmless
            # The old Renewal refers to its holder. Keeping it would keep every earlier holder of the lease in memory.
            self._reused = None
            self.lost.is_due = self._renewal.is_over
            self.at_risk.is_due = self._renewal.is_at_risk
            self._renewer = self._get_renewer()
            self._renewer.add(self._renewal)
        except ANY_FAILURE as error:
            self._let_expire()
            ends_at = sent_at + (self._client._timeout_s if self._timeout is None else self._timeout)
            # The lease may have been granted, so try to revoke it. Skip that if the whole timeout has passed without
            # an answer, because the revocation would most likely get no answer either.
            if not self._shared_id and getattr(error, "may_have_happened", True):
                if self._first_txn is not None:  # its key would block others, so keep trying in the background
                    with suppress(RaftKVError):
                        self._get_renewer().drop(lease_id)
                if clock() < ends_at:
                    await self._withdraw(lease_id)
            raise
        finally:
            in_flight.close()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if not self.lost.is_inherited:
                await self.revoke()
        finally:
            self._let_expire()

    def _reuse(self, name: str) -> None:
        """Reuse an idle lease of the lock with this name, if there is one, and leave this lease idle when it is
        released.

        Call this before the lease is entered, and only for a holder that attaches a single key.
        """
        self._client._check_loop()
        # The fork generation is part of the key, so that a forked child does not reuse its parent's leases.
        # Making `lost` has just noticed any fork.
        by_kind, kind = self._client._idle_leases, (fork.noticed, self._ttl, name)
        self._idle = by_kind.get(kind)
        if self._idle is None and self._ttl <= IDLE_TTL_S_MAX:
            # The first hold only registers the name, so that a lock that is taken once leaves no idle lease behind.
            if len(by_kind) >= IDLE_NAMES_MAX:
                by_kind.clear()
            by_kind[kind] = []
        while self._idle and self._reused is None:
            try:
                reused = self._idle.pop()
            except IndexError:  # another thread was faster
                return
            if not reused.is_over(clock()):
                self._reused = reused

    async def _grant_and_write(self, lease_id: int) -> float:
        """Grant the lease and run `_first_txn` in one request. Returns the TTL in seconds, or 0 if no key was put."""
        if self._first_txn is None:
            return 0.0
        command = leased_txn(self._ttl, self._first_txn(lease_id))
        try:
            with nullcontext() if tracing.tracer is None else tracing.tracer.call("lease_grant"):
                answer = await self._client._write(command, self._timeout)
        except (Unsupported, InvalidRequest, LeaseNotFound, NoSpace, PermissionDenied, TooManyLeases) as error:
            if error.may_have_happened:
                raise OutcomeUnknown("the grant was not answered, and its repetition was refused") from error
            # Separate requests work on etcd, can use the reserve, and clean up after a refusal.
            return 0.0
        result = txn_result(answer)
        if not result.succeeded:
            return 0.0
        self._first_written = put_of(command).key, result
        return view(LeasedTxnAnswer, answer).ttl_ms / 1000

    async def _grant(self, lease_id: int) -> float:
        """Grant the lease, or renew it if it exists. Returns its TTL in seconds."""
        may_exist = bool(self._shared_id)  # a shared lease exists for every client but the first
        while True:
            if may_exist and (ttl := await self._renew(lease_id)):
                return ttl
            try:
                return (await self._grant_new(lease_id)).ttl
            except LeaseExists:
                may_exist = True  # granted by another client, or by an attempt that was not answered

    async def _renew(self, lease_id: int) -> float:
        """Renew the lease. Returns its TTL in seconds, or 0 if it does not exist."""
        try:
            return await self._client.lease_keep_alive_once(lease_id, timeout=self._timeout)
        except LeaseNotFound:
            return 0.0

    async def _grant_new(self, lease_id: int) -> GrantedLease:
        """Grant the lease. If the cluster is short of leases, the lease of a hold is requested from the reserve."""
        try:
            return await self._client.lease_grant(self._ttl, lease_id=lease_id, timeout=self._timeout)
        except TooManyLeases as refusal:
            if not (self._uses_reserve and refusal.details.get("reserve")):
                raise
            command = [RESERVED, 0, lease_grant(self._ttl, lease_id)]
            return granted_lease(await self._client._write(command, self._timeout))

    async def _withdraw(self, lease_id: int) -> None:
        """Revoke a lease that may have been granted although entering failed.

        No other client can be using the lease, because this client chose its id at random.
        """
        try:
            await self._client.lease_revoke(lease_id, timeout=WITHDRAW_S)
        except RaftKVError:
            pass  # it was not granted, or it expires by itself

    async def revoke(self) -> None:
        """Stop renewing the lease, and revoke it, which deletes its keys. The end of the block does this, too.

        A shared lease is not revoked, because other clients may still need it. An outage raises no error: the client
        then revokes the lease in the background as soon as the cluster is back.

        Raises:
            NotHeld: This is a forked child, and the lease belongs to the parent process.
            InvalidRequest: The lease has not been entered.
        """
        await self._end()

    async def _end(self, key: bytes = b"", create_revision: Revision = 0) -> int | None:
        """Do the work of `revoke`, and return how many keys the lease still had.

        The result is 0 if the cluster no longer had the lease, and None if the number is unknown. If the caller passes
        the lease's only key and its create revision, that key may be deleted instead, and the lease left idle.
        """
        self.lost.check_owner("this lease")
        renewal, renewer = self._entered(), self._renewer
        assert renewer is not None, "it was entered"
        renewer.remove(renewal)
        if self._shared_id or self._is_ended:
            return None  # other clients need a shared one
        keys: int | None = None
        is_settled = False
        self._is_ended = True  # No call follows before the `try`, so no signal handler can raise in between.
        try:
            if renewal.lost:
                return None  # It is dropped below: no lease expires without a leader, so the cluster may still have it.
            timeout = release_timeout(renewal.ends_at - clock(), self._client._timeout_s)
            if create_revision and self._idle is not None and len(self._idle) < IDLE_MAX:
                delete = self._client.txn().if_(CreateRevision(key) == create_revision).then(Delete(key))
                keys = int((await delete.commit(timeout=timeout)).succeeded)
                if keys:
                    # Set the flag first: once the lease is in the list, the next lock may use it at once.
                    is_settled = True
                    self._idle.append(renewal)
            if not keys:
                keys = await self._client.lease_revoke(renewal.lease_id, timeout=timeout)
                is_settled = True
        except LeaseNotFound:
            keys, is_settled = 0, True  # somebody has revoked it
        except RaftKVError:
            keys = None
        finally:
            # After a failure or a cancellation, revoke in the background, or waiters would have to wait for the
            # expiry.
            if not is_settled:
                renewer.drop(renewal.lease_id)
        renewal.lose()
        return keys

    def _let_expire(self) -> None:
        """Stop renewing the lease, even if an exception from a signal handler has kept `revoke` from doing so.

        In that case, closing the client revokes the lease, so that nobody has to wait for it to expire.
        """
        if self._renewal is not None:
            self._renewal.released = True
            self._renewal.stop_sharing()
            if self._renewer is not None and not (self._is_ended or self._shared_id):
                self._renewer.revoke_at_close(self._renewal.lease_id)

    def _keep_while_blocked(self) -> None:
        """Keep the lease while a call holds the GIL, if the client may and can use a lease process."""
        assert self._renewer is not None, "it was entered"
        self._renewer.keep_while_blocked(self._entered())

    def _disown(self) -> None:
        """Stop renewing the lease, and never revoke it, because another process will renew it."""
        assert self._renewer is not None, "it was entered"
        self._is_ended = True
        self._renewer.remove(self._entered())

    def _end_with_client(self) -> None:
        """Renew the lease only while the program has it or its client. Otherwise, the renewer keeps both alive."""
        weak = WeakMethod(self._on_change)

        def on_change() -> None:
            if (method := weak()) is not None:
                method()

        self._entered().on_change = on_change

    def _drop(self) -> None:
        """Revoke the lease in the background, because the program can no longer use it."""
        if self._renewer is not None and not (self._is_ended or self._shared_id or self.lost.is_inherited):
            self._is_ended = True
            self._let_expire()
            self._renewer.drop(self.id)

    def _abandon(self) -> None:
        """Stop renewing the lease and report it as lost, because its holder was interrupted and may not know of it."""
        self._let_expire()
        if self._renewal is not None:
            self._renewal.lose()

    def _entered(self) -> Renewal:
        if self._renewal is None:
            raise InvalidRequest(
                "this lease is not granted yet: enter it by `async with kv.lease(ttl) as lease:`, or use `lease_grant`"
            )
        return self._renewal

    def _on_change(self) -> None:
        renewal = self._entered()
        if renewal.lost:
            self.at_risk.set()
            self.lost.set()
            for notify in list(self._on_lost):
                notify()
        elif renewal.at_risk:
            self.at_risk.set()
        else:
            self.at_risk.clear()
