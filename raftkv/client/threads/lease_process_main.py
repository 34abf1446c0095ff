"""The main module of a client's lease process. lease_process.py starts it, and describes what the two share.

The process renews the leases that the program's thread has not renewed in time, unless the program is stopped. When the
program has exited, the process revokes the leases that are not left to expire, and exits.
"""

import os
import pickle
import select
import signal
import sys
from time import process_time, sleep
from typing import Final

from raftkv.client.options import LanTimeout
from raftkv.client.process.clock import lease_clock
from raftkv.client.process.detached import state_of
from raftkv.client.process.lease_table import Lease, LeaseTable
from raftkv.client.sansio import requests
from raftkv.client.sansio.lease_schedule import LEASES_PER_REQUEST
from raftkv.client.sansio.member_contact import MemberContact
from raftkv.client.sansio.retry import LEADER_READ, STALE_READ, WRITE_WITHOUT_SESSION
from raftkv.client.threads.dispatcher import Dispatcher, patient_call_s, poll_connections
from raftkv.errors import RaftKVError
from raftkv.wire.protocol import PING

OVERDUE_TTL_FRACTION: Final = 0.58
"""A lease is overdue when at most this fraction of its TTL is left.

That is after the thread should have renewed it, and before it is at risk (lease_schedule.py).
"""
POLL_S: Final = 0.1
# Scans of the table use at most this share of a core, so a very large table is scanned less often.
SCAN_SHARE_MAX: Final = 0.05
REQUEST_S_MIN: Final = 0.25
REQUEST_S_MAX: Final = 3.0  # the program's exit is not noticed during a request
PING_S: Final = LanTimeout(0.5)
# How long to retry revoking a lease during an outage. The leases also expire by themselves.
REVOKE_S: Final = 10.0


def main(table_file: int, stat: int) -> None:
    """Both arguments are file descriptors: the table of leases, and the program's /proc/PID/stat."""
    # systemd and container runtimes signal every process of a service, but the program may keep working for a while.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_IGN)
    new_dispatcher, timeout_s = pickle.load(sys.stdin.buffer)
    keeper = Keeper(LeaseTable(table_file), stat, new_dispatcher(), min(timeout_s, REQUEST_S_MAX))
    keeper.renew_until_the_end()
    keeper.revoke_all()
    os._exit(0)  # without waiting for the threads of gRPC


class Keeper:
    """Renews and finally revokes the leases of one program."""

    def __init__(self, table: LeaseTable, stat: int, dispatcher: Dispatcher, timeout_s: float) -> None:
        self._table = table
        self._stat = stat
        self._dispatcher = dispatcher
        self._timeout_s = timeout_s

    def renew_until_the_end(self) -> None:
        """Renew overdue leases until the program has exited, has closed its client, or has called exec."""
        pipe = select.poll()
        pipe.register(sys.stdin, select.POLLIN)
        # The first ping is due at once, in order to log in before the first renewal.
        contact = MemberContact(lease_clock())
        wait_s = 0.0
        # The pipe alone is not enough: a child that C code has forked keeps it open.
        while not pipe.poll(1000 * wait_s) and state_of(self._stat) != "ended":
            now, cpu_s = lease_clock(), process_time()
            overdue = self._table.leases(now, OVERDUE_TTL_FRACTION)
            due = sorted(lease for lease in overdue if self._table.is_wanted(lease, now))
            wait_s = max(POLL_S, (process_time() - cpu_s) / SCAN_SHARE_MAX) if not due else POLL_S
            for first in range(0, len(due), LEASES_PER_REQUEST):
                if self._table.is_paused or state_of(self._stat) != "running":
                    break
                self._renew(due[first : first + LEASES_PER_REQUEST])
            if not due and contact.is_due(now, is_connected=poll_connections(self._dispatcher)):
                is_served = self._ping()
                contact.on_request(lease_clock(), is_served=is_served)

    def _ping(self) -> bool:
        try:
            self._dispatcher.call([PING], STALE_READ, PING_S)
        except RaftKVError:
            return False
        return True

    def _renew(self, due: list[Lease]) -> None:
        sent_at = lease_clock()
        timeout_max_s = max(self._timeout_s, patient_call_s(self._dispatcher))
        timeout_s = LanTimeout(min(timeout_max_s, max(REQUEST_S_MIN, due[0].ends_at - sent_at)))
        try:
            command = requests.keep_alive([lease.lease_id for lease in due])
            ttls_ms = self._dispatcher.call(command, LEADER_READ, timeout_s)[2]
        except RaftKVError:
            return  # the leases stay overdue, so the next scan tries again
        for lease, ttl_ms in zip(due, ttls_ms, strict=True):
            # Ignore an answer that arrives after the lease has expired: the program may already treat it as lost.
            if self._table.is_wanted(lease, lease_clock()):
                self._table.report(lease, sent_at + ttl_ms / 1000 if ttl_ms else None)

    def revoke_all(self) -> None:
        """Revoke the leases that the program has left in the table, except those that are left to expire."""
        # Begin with the lease that expires last, because it would block other clients for the longest time.
        for lease in sorted(self._table.leases(), reverse=True):
            if not lease.is_left_to_expire and not self._revoke(lease.lease_id):
                return

    def _revoke(self, lease_id: int) -> bool:
        """Returns whether the cluster has answered within REVOKE_S."""
        ends_at = lease_clock() + REVOKE_S
        while lease_clock() < ends_at:
            try:
                self._dispatcher.call(
                    requests.lease_revoke(lease_id), WRITE_WITHOUT_SESSION, LanTimeout(self._timeout_s)
                )
            except RaftKVError as error:
                if error.retryable or error.may_have_happened:
                    sleep(POLL_S)
                    continue
            return True
        return False
