"""The keys of a job queue, all below `NAME/`: their names, and how they are decoded.

No other file spells the name of a table or of a key. entries.py says which of the keys a job has.

| key | is |
|---|---|
| `j/ID` | the job's document. After a job with `keep` has finished, it is on a lease that expires after that time |
| `q/PRIORITY/ORDER/ID` | the job is queued. The value is the number of its workers, or empty for one |
| `r/ID` | the job is running. The value says how many workers have not completed it, and whether it has a run limit |
| `c/ID/WORKER` | a claim, on the worker's lease. Its create revision is the fencing token. One of several workers that is stopped writes it again, so a version above 1 announces the stop |
| `u/ID/raftkv.WORKER` | the worker is at work on the job. Written with the claim, but deleted only by the worker or with its lease. No other attempt starts meanwhile |
| `t/ID` | the run limit has not passed: a key on a lease that is never renewed |
| `p/ID`, `h/ID` | `h/ID`: the running job has a progress limit. `p/ID`: the limit has not passed. Progress reports renew the lease of `p/ID` |
| `s/TIME/ID`, `d/ID` | the job waits for a time. `d/ID` exists until that time. TIME only sorts the keys |
| `e/` | the index that says when `d/ID` expires, unless that key is on a lease of its own (delays.py) |
| `w/NEEDED/ID` | job ID waits for job NEEDED to succeed, or only to finish if the value is `end` |
| `raftkv.notify/ID` | the job has finished, and the jobs that wait for it may not have been notified: see notifications.py |
| `is/STATE/ORDER/ID`, `is/indexed` | the job is submitted, has failed, has timed out or was cancelled: see entries.py and older_clients/indexes.py |
| `is/needing/`, `is/scanned` | the queued jobs by the resources that they need: see entries.py, needs_index.py and kinds.py |
| `raftkv.awaited/`, `raftkv.followed/`, `raftkv.failed/`, `raftkv.sweeps/` | the jobs that a job waits for by label (label_waits.py), the failed jobs of a sweep (sweep_failures.py), and what the upkeep has to check for both |
| `raftkv.expired/ID`, `raftkv.pruned` | the job has labels, has finished without success, and expires; and when such records were last pruned: see expired.py |
| `n` | the last order number that was given to a job |
| `paused` | the queue is paused, so no job starts |
| `bell`, `tended`, `k/`, `v/`, `f/`, `a/` | see idle_workers.py, upkeep/settling.py, leases.py and worker/registry.py |
| `back/`, `counted/`, `raftkv.failing/` | see worker/registry.py and worker/failing_machines.py |
| `raftkv.usage/` | what the attempts have asked for and used, by day and tenant: see usage.py and measured.py |
| `raftkv.cron/` | the jobs with `cron`, and when they are checked next: see upkeep/cron.py |
| `raftkv.retried/ID` | the run of this recurring job that was retried since its last run was made: see runs.py |
| `raftkv.drained/MACHINE` | the machine starts no job of this queue: see worker/drain.py |
| `raftkv.fleet/` | the machines of `job work`, and the jobs that are offered to them: see placement/records.py |
| `raftkv.dispatchers/` | the processes of `job dispatch`, and what they accept: see placement/dispatchers.py |
| `raftkv.logs/` | the pieces of log files that readers have asked for just now: see fleet/log_transfer.py |

Version 0.1 has the same `j`, `q`, `r`, `c`, `t`, `n` and `bell`, so its clients work on the same jobs. Clients up to
version 0.3.0 neither write nor read `u`: they delay no later attempt, and do not wait for a previous worker.

Every claim writes `u`, although it matters only if an attempt is terminated while its worker runs. The key cannot be
written then instead: members and clients of earlier releases, which also terminate attempts, would not write it.
"""  # noqa: E501 (a row of a table cannot be wrapped)

import re
from typing import Final, Iterable, NamedTuple

from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.txn import Compare
from raftkv.jobs.model.job import Job, as_id, find_job
from raftkv.wire import builders
from raftkv.wire.commands import COMPARE_CREATE, COMPARE_MOD, EQUAL, prefix_range_end

DOCUMENT_TABLE: Final = b"j/"
QUEUED_TABLE: Final = b"q/"
RUNNING_TABLE: Final = b"r/"
CLAIM_TABLE: Final = b"c/"
AT_WORK_TABLE: Final = b"u/"
RUN_TIMER_TABLE: Final = b"t/"
PROGRESS_TIMER_TABLE: Final = b"p/"
PROGRESS_LIMIT_TABLE: Final = b"h/"
DELAYED_TABLE: Final = b"s/"
DELAY_TIMER_TABLE: Final = b"d/"
WAIT_TABLE: Final = b"w/"
NOTIFY_TABLE: Final = b"raftkv.notify/"
WORKER_TABLE: Final = b"v/"
MACHINE_FAILURE_TABLE: Final = b"f/"
SET_ASIDE_TABLE: Final = b"a/"
EXPECTED_TABLE: Final = b"back/"
COUNTED_TABLE: Final = b"counted/"
REINSTATED_TABLE: Final = b"counted/raftkv.reinstated/"
FAILING_TABLE: Final = b"raftkv.failing/"
KEEP_TABLE: Final = b"k/"
BUCKET_TABLE: Final = b"e/raftkv."
CLOCK_TABLE: Final = b"e/raftkv-"
STATE_TABLE: Final = b"is/"
NEEDS_TABLE: Final = b"is/needing/"
AWAITED_TABLE: Final = b"raftkv.awaited/"
FOLLOWED_TABLE: Final = b"raftkv.followed/"
SWEEP_FAILURE_TABLE: Final = b"raftkv.failed/"
EXPIRED_TABLE: Final = b"raftkv.expired/"
SWEEP_TABLE: Final = b"raftkv.sweeps/"
UNCHECKED_TABLE: Final = b"raftkv.sweeps/failed/"
LABEL_WAIT_TABLE: Final = b"raftkv.sweeps/waiting/"
USAGE_TABLE: Final = b"raftkv.usage/"
CRON_JOB_TABLE: Final = b"raftkv.cron/job/"
CRON_NEW_TABLE: Final = b"raftkv.cron/new/"
RETRIED_TABLE: Final = b"raftkv.retried/"
DRAINED_TABLE: Final = b"raftkv.drained/"
FLEET_TABLE: Final = b"raftkv.fleet/"
LOG_TABLE: Final = b"raftkv.logs/"
DISPATCHER_TABLE: Final = b"raftkv.dispatchers/"

COUNTER_KEY: Final = b"n"
LAST_UPKEEP_KEY: Final = b"tended"
LAST_PRUNING_KEY: Final = b"raftkv.pruned"
STATE_CHECKPOINT_KEY: Final = b"is/indexed"
NEEDS_CHECKPOINT_KEY: Final = b"is/scanned"
CRON_TIMER_KEY: Final = b"raftkv.cron/timer"
CRON_CLOCK_KEY: Final = b"raftkv.cron/clock"
CRON_BEACON_KEY: Final = b"raftkv.cron/beacon"

INDEXED: Final = b"raftkv job index"
"""The value of the entries in `s/`, `e/` and `w/`, except those with ANY_END."""
ANY_END: Final = b"end"
CRON_ENTRY: Final = b"raftkv cron job"
CRON_LEASE_S: Final = 365 * 86_400.0


class UsageTables(NamedTuple):
    """The two tables of one kind of usage. The records sort right behind the sums, so one range has both."""

    sums: bytes
    records: bytes


REQUESTED_TABLES: Final = UsageTables(b"raftkv.usage/day/", b"raftkv.usage/new/")
MEASURED_TABLES: Final = UsageTables(b"raftkv.usage/unused/day/", b"raftkv.usage/unused/new/")
"""These sort behind REQUESTED_TABLES, so they are outside of the range that older clients read."""

_CLAIM_NAME: Final = re.compile(rb"[^/]+/(-?[0-9a-f]+)-[0-9a-f]{8}")


class JobKeys:
    """Builds and decodes the keys of one queue."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.paused_key = prefix + b"paused"

    def job_key(self, job_id: str) -> bytes:
        if not isinstance(job_id, str):
            raise TypeError(f"the id of a job must be text, such as `job.id`, not a {type(job_id).__name__}")
        return self.prefix + DOCUMENT_TABLE + job_id.encode()

    def running_key(self, job_id: str) -> bytes:
        return self.prefix + RUNNING_TABLE + job_id.encode()

    def timer_key(self, job_id: str) -> bytes:
        return self.prefix + RUN_TIMER_TABLE + job_id.encode()

    def progress_key(self, job_id: str) -> bytes:
        return self.prefix + PROGRESS_TIMER_TABLE + job_id.encode()

    def delay_key(self, job_id: str) -> bytes:
        return self.prefix + DELAY_TIMER_TABLE + job_id.encode()

    def new_cron_key(self, job_id: str) -> bytes:
        return self.prefix + CRON_NEW_TABLE + job_id.encode()

    def retried_key(self, job_id: str) -> bytes:
        return self.prefix + RETRIED_TABLE + job_id.encode()

    def notify_key(self, job_id: str) -> bytes:
        return self.prefix + NOTIFY_TABLE + job_id.encode()

    def worker_key(self, lease: int) -> bytes:
        # The "w" keeps this apart from the key of a lock, which ends in the bare lease id.
        return self.prefix + WORKER_TABLE + b"w%x" % lease

    def drained_key(self, machine: str) -> bytes:
        return self.prefix + DRAINED_TABLE + machine.encode()

    def failing_key(self, machine: str) -> bytes:
        return self.prefix + FAILING_TABLE + machine.encode()

    def claims_prefix(self, job_id: str) -> bytes:
        return self.prefix + CLAIM_TABLE + job_id.encode() + b"/"

    def at_work_prefix(self, job_id: str) -> bytes:
        return self.prefix + AT_WORK_TABLE + job_id.encode() + b"/raftkv."

    def at_work_key(self, job_id: str, claim_key: bytes) -> bytes:
        return self.at_work_prefix(job_id) + claim_key.rpartition(b"/")[2]

    def need_prefix(self, needed: str) -> bytes:
        return self.prefix + WAIT_TABLE + needed.encode() + b"/"

    # Decoding. Other programs and other queues can have keys in these tables too. So a key that was found by reading a
    # table may be changed only if it decodes as a key of this queue.

    def job_of(self, document: KeyValue) -> Job | None:
        """Decode a document.

        Returns None if the key holds something else, such as a job of a queue nested in this one.
        """
        job = find_job(document)
        if job is None or not document.key.startswith(self.prefix + DOCUMENT_TABLE):
            return None
        return job if job.id == as_id(document.key[len(self.prefix) + 2 :]) != "" else None

    def job_in(self, documents: RangeResult) -> Job | None:
        """Like `job_of`, for the result of a read of one key."""
        return self.job_of(documents.kvs[0]) if documents.kvs else None

    def _is_claim(self, entry: KeyValue) -> bool:
        """Whether a key of the table `c/` is a claim. A claim is named after the lease that it is attached to."""
        name = _CLAIM_NAME.fullmatch(entry.key, len(self.prefix) + 2)
        return name is not None and entry.lease != 0 and name[1] == b"%x" % entry.lease

    def claims_among(self, entries: Iterable[KeyValue]) -> list[KeyValue]:
        """The claims among keys of the table `c/`, oldest first."""
        return sorted(filter(self._is_claim, entries), key=lambda kv: kv.create_revision)

    def wait_of(self, entry: KeyValue) -> tuple[str, str] | None:
        """The ids of the dependency and of the waiting job in a key of the table `w/`. None for any other key."""
        needed, _, waiting = entry.key[len(self.prefix) + 2 :].partition(b"/")
        ids = as_id(needed), as_id(waiting)
        return ids if all(ids) and not entry.lease else None

    # Conditions.

    def is_nobody_at_work(self, job_id: str) -> Compare:
        return has_no_keys(self.at_work_prefix(job_id))

    def is_not_needed(self, job_id: str) -> Compare:
        return has_no_keys(self.need_prefix(job_id))

    def unchanged(self, job: Job) -> Compare:
        return Compare(builders.compare(EQUAL, COMPARE_MOD, self.job_key(job.id), job.revision))


class FleetKeys:
    """Builds the keys of one queue's machines, which placement/records.py describes."""

    def __init__(self, prefix: bytes) -> None:
        self.machines = prefix + FLEET_TABLE + b"m/"
        self.placer = prefix + FLEET_TABLE + b"placer"
        self.offers = prefix + FLEET_TABLE + b"o/"
        self.requests = prefix + FLEET_TABLE + b"g/"
        self.refusals = prefix + FLEET_TABLE + b"n/"
        self.full = self.refusals + b"full"
        self.ranks = prefix + FLEET_TABLE + b"r/"

    def machine(self, presence: int) -> bytes:
        return self.machines + b"%x" % presence

    def offers_to(self, presence: int) -> bytes:
        return self.offers + b"%x/" % presence

    def requests_of(self, kind_id: str) -> bytes:
        return self.requests + kind_id.encode() + b"/"

    def request(self, kind_id: str, lease: int) -> bytes:
        return self.requests_of(kind_id) + b"%x" % lease

    def refusal(self, kind_id: str) -> bytes:
        return self.refusals + kind_id.encode()

    def ranks_of(self, job_id: str) -> bytes:
        return self.ranks + job_id.encode() + b"/"

    def rank(self, job_id: str, claim_key: bytes) -> bytes:
        return self.ranks_of(job_id) + claim_key.rpartition(b"/")[2]


class LogKeys:
    """Builds the keys of requests for logs. The "r" keeps them apart from those of locks, which end in a lease id."""

    def __init__(self, prefix: bytes) -> None:
        self._table = prefix + LOG_TABLE

    def requests_to(self, machine: str) -> bytes:
        return self._table + b"ask/" + machine.encode().replace(b"%", b"%25").replace(b"/", b"%2F") + b"/"

    def request(self, machine: str, lease: int) -> bytes:
        return self.requests_to(machine) + b"r%x" % lease

    def answer(self, lease: int) -> bytes:
        return self._table + b"got/r%x" % lease


def has_no_keys(prefix: bytes) -> Compare:
    return Compare(builders.compare(EQUAL, COMPARE_CREATE, prefix, 0, prefix_range_end(prefix)))


class DispatcherKeys:
    """The keys of the dispatchers of one queue. placement/dispatchers.py describes them."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix + DISPATCHER_TABLE
        self.presences = self._prefix + b"present/"

    def record(self, name: str) -> bytes:
        return self._prefix + b"about/" + name.encode()

    def nodes(self, name: str) -> bytes:
        return self._prefix + b"nodes/" + name.encode()

    def presences_of(self, name: str) -> bytes:
        return self.presences + name.encode() + b"/"

    def presence(self, name: str, lease: int) -> bytes:
        return self.presences_of(name) + b"p%x" % lease
