"""The lease process, with programs in processes of their own.

Leases of the scripted cluster never expire, so a lease that has ended there was revoked.
"""

import os
import pickle
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest

import raftkv
from raftkv.client.process import detached
from raftkv.client.process.lease_table import LeaseTable
from raftkv.client.sansio.lease_schedule import Renewal, RenewalSchedule
from raftkv.errors import ConfigError
from tests.support.waiting import wait_until
from tests.unit.client.lease_renewals import renewals

pytestmark = pytest.mark.slow

DEADLINE_S = 60.0
TTL_S = 4.0

PROGRAM = """
import ctypes, os, signal, sys, time
import raftkv

def keep_gil():
    "Says so, and keeps it until the test sends a byte."
    libc = ctypes.PyDLL(None)
    libc.write(1, b"blocked\\n", 8)
    libc.read(0, ctypes.create_string_buffer(1), 1)

def say(*words):
    os.write(1, " ".join(map(str, words)).encode() + b"\\n")

def tell(lease):
    say("lost" if lease.lost.is_set() else "held", lease.valid_for > 0)

def hear():
    os.read(0, 1)
"""
BLOCKING = f"""
with raftkv.Client(timeout=30) as kv, kv.lease({TTL_S}) as lease:
    say("entered"), hear(), keep_gil(), tell(lease)
"""
ASYNCIO = f"""
import asyncio
async def main():
    async with raftkv.connect(timeout=30) as kv, kv.lease({TTL_S}) as lease:
        say("entered"), hear(), keep_gil(), tell(lease)
asyncio.run(main())
"""
GEVENT = "from gevent import monkey; monkey.patch_all()" + BLOCKING.replace(
    "hear()", "__import__('select').select([0], [], []), hear()"
)
HOLD = "kv = raftkv.Client(timeout=30); lease = kv.lease(300).__enter__()\n"


class Program:
    """It has the option by the variable."""

    def __init__(self, code, variables):
        environment = {**os.environ, "RAFTKV_LEASE_PROCESS": "true", **variables}
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        words = [sys.executable, "-c", PROGRAM + code]
        self.process = subprocess.Popen(words, env=environment, bufsize=0, start_new_session=True, **pipes)

    def line(self, stream=None):
        stream = stream or self.process.stdout
        assert select.select([stream], [], [], DEADLINE_S)[0], "the program says nothing"
        return (stream.readline() or os.read(self.process.stderr.fileno(), 65_536)).decode().strip()

    def go_on(self):
        self.process.stdin.write(b"x")

    def lease_processes(self):
        found = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                if path.read_bytes().endswith(f"\0for process {self.process.pid}\0".encode()):
                    found.append(int(path.parent.name))
        return found

    def ready_lease_process(self):
        """The id of its lease process, once that has a connection."""

        def find():
            for pid in self.lease_processes():
                with suppress(OSError):
                    if any(os.readlink(each).startswith("socket") for each in Path(f"/proc/{pid}/fd").iterdir()):
                        return pid
            return None

        return wait_for(find, "a lease process")


def wait_for(condition, what):
    return wait_until(condition, what, deadline_s=DEADLINE_S, interval_s=0.05)


@pytest.fixture
def run(fake_cluster):
    programs = []

    def start(code, **variables):
        programs.append(Program(code, {"RAFTKV_ENDPOINTS": fake_cluster.endpoints, **variables}))
        return programs[-1]

    yield start
    for program in programs:
        with program.process, suppress(ProcessLookupError):
            os.killpg(program.process.pid, signal.SIGKILL)
        wait_for(lambda program=program: not program.lease_processes(), "the end of the lease process")


def blocked(run, code):
    program = run(code)
    assert program.line() == "entered"
    program.ready_lease_process()
    program.go_on()
    assert program.line() == "blocked"
    return program


WITH_GEVENT = pytest.mark.skipif(find_spec("gevent") is None, reason="the environment of another Python lacks it")


@pytest.mark.parametrize(
    "code", [BLOCKING, ASYNCIO, pytest.param(GEVENT, marks=WITH_GEVENT)], ids=["blocking", "asyncio", "gevent"]
)
def test_a_lease_outlives_a_call_that_keeps_the_gil(fake_cluster, run, code):
    program = blocked(run, code)
    before, ends_at = renewals(fake_cluster), time.monotonic() + TTL_S
    wait_for(lambda: time.monotonic() > ends_at and renewals(fake_cluster) >= before + 2, "more than its TTL")
    program.go_on()
    assert program.line() == "held True"
    assert program.process.wait(DEADLINE_S) == 0
    assert program.process.stderr.read() == b""
    assert fake_cluster.store.leases == []


def test_a_stopped_program_loses_its_lease_and_knows_it_at_once(fake_cluster, run):
    program = blocked(run, BLOCKING)
    program.process.send_signal(signal.SIGSTOP)
    seen = [-1, 0.0]

    def is_silent():
        if renewals(fake_cluster) != seen[0]:
            seen[:] = renewals(fake_cluster), time.monotonic()
        return time.monotonic() > seen[1] + TTL_S

    wait_for(is_silent, "a TTL without renewals")
    program.go_on()
    program.process.send_signal(signal.SIGCONT)
    assert program.line() == "lost False"
    assert "could not run" in program.line(program.process.stderr)


@pytest.mark.parametrize(
    "then",
    [
        "if not ctypes.PyDLL(None).fork(): time.sleep(600)",  # this child keeps the pipe open
        "if not os.fork(): lease.__exit__(None, None, None); say('left'); time.sleep(600)",
    ],
    ids=["child of C", "child of Python"],
)
def test_the_leases_of_a_killed_program_are_revoked_unless_they_are_shared(fake_cluster, run, then):
    program = run(f"kv = raftkv.Client(timeout=30); kv.lease(300, shared_id=7).__enter__()\n{HOLD}{then}\nkeep_gil()")
    assert {program.line() for _ in range(1 + ("left" in then))} <= {"blocked", "left"}
    assert len(fake_cluster.store.leases) == 2
    program.process.kill()  # perhaps before the lease processes have read anything
    wait_for(lambda: len(fake_cluster.store.leases) == 1 and not program.lease_processes(), "the revocation")
    assert fake_cluster.store.leases == [7]


def test_the_leases_of_a_program_that_calls_exec_are_revoked(fake_cluster, run):
    program = run(HOLD + "if not os.fork(): time.sleep(600)\nos.execvp('sh', ['sh', '-c', 'echo replaced; read x'])")
    assert program.line() == "replaced"
    wait_for(lambda: not fake_cluster.store.leases, "the revocation")


def test_signals_for_all_processes_leave_it_running_and_it_is_no_child(fake_cluster, run):
    program = run(
        HOLD
        + "for number in (signal.SIGINT, signal.SIGTERM): signal.signal(number, lambda *_: None)\n"
        + "try: os.wait()\nexcept ChildProcessError: say('no child')\ntime.sleep(600)"
    )
    assert program.line() == "no child"
    pid = program.ready_lease_process()
    for number in (signal.SIGINT, signal.SIGTERM):
        os.killpg(program.process.pid, number)
        os.kill(pid, number)  # as systemd does
    assert program.ready_lease_process() == pid
    assert len(fake_cluster.store.leases) == 1
    os.killpg(program.process.pid, signal.SIGKILL)
    wait_for(lambda: not fake_cluster.store.leases, "the revocation")


def test_a_killed_lease_process_is_replaced(fake_cluster, run):
    program = run(HOLD + "time.sleep(600)")
    killed = program.ready_lease_process()
    os.kill(killed, signal.SIGKILL)
    assert "the lease process has ended" in program.line(program.process.stderr)
    wait_for(lambda: program.ready_lease_process() != killed, "another one")
    assert len(fake_cluster.store.leases) == 1
    program.process.kill()
    wait_for(lambda: not fake_cluster.store.leases, "the revocation")


def test_the_lease_process_logs_in_with_tls_and_hides_the_password(run, forge, serve, lone):
    lone.passwords = {"ann": "open sesame"}
    front = serve("127.0.0.1", asks=True)
    tls = raftkv.Tls(forge.ca_file, *forge.issue("ann", stem="ann"))
    arguments = f"{front.endpoint!r}, user='ann', password='open ' + 'sesame', tls=raftkv.{tls!r}, timeout=30"
    program = run(f"raftkv.Client({arguments}).lease(300).__enter__(); keep_gil()")
    assert program.line() == "blocked"
    pid = program.ready_lease_process()
    assert not any(b"sesame" in Path(f"/proc/{pid}/{name}").read_bytes() for name in ("cmdline", "environ"))
    assert len(lone.store.leases) == 1
    program.process.kill()
    wait_for(lambda: not lone.store.leases, "the revocation")


@pytest.mark.long
def test_the_lease_process_does_not_renew_for_an_abandoned_event_loop(run):
    program = run(
        "import asyncio\n"
        f"lease = asyncio.new_event_loop().run_until_complete(raftkv.connect().lease({TTL_S}).__aenter__())\n"
        "while not lease.lost.is_set(): time.sleep(0.05)\n"
        "tell(lease)"
    )
    assert program.line() == "lost False"


BY_DEFAULT = {"RAFTKV_LEASE_PROCESS": ""}
WORKER_TTL_S = 2.0
JOBS = f"kv = raftkv.Client(timeout=30); jobs = kv.jobs('q', ttl={WORKER_TTL_S}); jobs.submit('x', job_id='a')\n"
ASYNCIO_WORKER = f"""
import asyncio
async def handle(claim):
    keep_gil(), tell(claim)
async def main():
    async with raftkv.connect(timeout=30) as kv:
        await kv.jobs('q').submit('x')
        await kv.jobs('q', ttl={WORKER_TTL_S}).work(handle, timeout=0)
asyncio.run(main())
"""


def test_a_job_worker_that_takes_the_gil_at_once_keeps_its_claim_by_default(run):
    workers = [
        JOBS + "jobs.work(lambda claim: keep_gil() or tell(claim), timeout=0)",
        JOBS + "with jobs.claim(job_id='a') as claim: keep_gil(), tell(claim)",
        JOBS + "with kv.lease(2) as lease, kv.jobs('q', lease=lease).claim() as claim: keep_gil(), tell(claim)",
        ASYNCIO_WORKER,
    ]
    programs = []
    for number, code in enumerate(workers):
        programs.append(run(code.replace("'q'", f"'q{number}'"), **BY_DEFAULT))
        assert programs[-1].line() == "blocked"
    time.sleep(WORKER_TTL_S)
    for program in programs:
        program.go_on()
        assert program.line() == "held True"
        assert program.process.communicate(timeout=DEADLINE_S) == (b"", b"")


def test_the_lease_of_a_killed_job_worker_is_left_to_expire_by_default(fake_cluster, run):
    program = run(JOBS + "with jobs.claim(): keep_gil()", **BY_DEFAULT)
    assert program.line() == "blocked"
    program.ready_lease_process()
    program.process.kill()
    wait_for(lambda: not program.lease_processes(), "the exit of the lease process")
    assert len(fake_cluster.store.leases) == 1


def test_a_program_that_adopts_orphans_collects_no_zombies(run):
    program = run(
        "ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER\n"
        "for _ in range(3):\n"
        "    with raftkv.Client(timeout=30) as kv: kv.jobs('q').work(print, timeout=0)\n"
        "    os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)\n"
        "os.wait()\n"
        "try: say(os.wait())\nexcept ChildProcessError: say('no child')",
        **BY_DEFAULT,
    )
    assert program.line() == "no child"


@pytest.fixture
def starts(monkeypatch):
    """Records each start of a lease process, and starts none."""
    started = []
    monkeypatch.setattr(detached, "start", lambda *arguments, **_: started.append(arguments))
    return started


def test_by_default_only_the_lease_of_a_job_worker_goes_to_the_process(fake_cluster, starts):
    with raftkv.Client(fake_cluster.endpoints, timeout=30) as kv:
        jobs = kv.jobs("q")
        with kv.lock("before"):
            jobs.submit("x", job_id="a")
            jobs.show("a")
        assert starts == []
        with jobs.claim(), kv.lock("inside"):
            ((_, (table_file, _)),) = starts
            assert (len(LeaseTable(table_file).leases()), len(fake_cluster.store.leases)) == (1, 2)


@pytest.mark.parametrize("obstacle", ["turned off", "no /proc", "frozen", "no table"])
def test_a_job_worker_does_without_the_process(fake_cluster, starts, monkeypatch, caplog, obstacle):
    if obstacle == "turned off":
        monkeypatch.setenv("RAFTKV_LEASE_PROCESS", "false")
    elif obstacle == "no /proc":
        monkeypatch.setattr(detached, "OWN_STAT", "/nonexistent/stat")
    elif obstacle == "frozen":
        monkeypatch.setattr(sys, "frozen", True, raising=False)
    else:
        monkeypatch.setattr(LeaseTable, "new_file", lambda: os.open("/nonexistent/table", os.O_RDWR))
    with raftkv.Client(fake_cluster.endpoints, timeout=30) as kv:
        kv.jobs("q").submit("x", job_id="a")
        kv.jobs("q").work(lambda claim: "done", timeout=0)
        assert (kv.jobs("q").show("a").state, starts, caplog.messages) == ("succeeded", [], [])


@pytest.mark.parametrize("make", [raftkv.Client, raftkv.connect])
def test_the_option_and_its_variable(make, monkeypatch):
    def has_it(**options):
        return pickle.loads(pickle.dumps(make("memory.invalid:1", **options)))._options.lease_process

    assert (has_it(), has_it(lease_process=True)) == (None, True)
    monkeypatch.setenv("RAFTKV_LEASE_PROCESS", "false")
    assert (has_it(), has_it(lease_process=True)) == (False, True)
    monkeypatch.setenv("RAFTKV_LEASE_PROCESS", "yes")
    assert (has_it(), has_it(lease_process=False)) == (True, False)
    with pytest.raises(ConfigError, match="lease_process must be True, False or None, not 'no'"):
        has_it(lease_process="no")
    monkeypatch.setattr(detached, "OWN_STAT", "/nonexistent/stat")
    with pytest.raises(ConfigError, match="lease_process needs Linux with /proc"):
        has_it()
    monkeypatch.setenv("RAFTKV_LEASE_PROCESS", "perhaps")
    with pytest.raises(ConfigError, match="RAFTKV_LEASE_PROCESS is neither true nor false"):
        has_it()


@pytest.fixture
def tables():
    """As the program and its lease process see it."""
    descriptor = LeaseTable.new_file()
    yield LeaseTable(descriptor), LeaseTable(descriptor)
    os.close(descriptor)


def test_a_late_report_does_not_count_for_the_next_lease_in_that_row(tables):
    program, process = tables
    row = program.new_row(-7)
    row.fill(10, False, 110)
    assert process.leases(104, 0.5) == []
    (due,) = process.leases(105, 0.5)
    process.report(due, 115)
    assert (row.valid_until(), process.leases(105, 0.5)) == (115, [])
    row.withdraw()
    assert process.leases() == []
    del row
    row = program.new_row(8)
    row.fill(2, True, 108)
    assert process.leases() == [(108, 8, True, due.first_cell)]
    for late in (120, None):
        process.report(due, late)
        assert (row.valid_until(), process.leases()[0].ends_at) == (0, 108)


@pytest.mark.parametrize("is_patient", [False, True])
def test_only_a_patient_lease_is_renewed_after_its_end_and_only_until_it_is_gone(tables, is_patient):
    program, process = tables
    row = program.new_row(7)
    row.fill(10, True, 110, is_patient)
    (lease,) = process.leases()
    assert (process.is_wanted(lease, 109), process.is_wanted(lease, 500)) == (True, is_patient)
    process.report(lease, None)
    assert not process.is_wanted(lease, 109)


@pytest.mark.parametrize(("reported", "ends_at"), [(125, 125), (None, 0)], ids=["renewed", "revoked"])
def test_the_program_reads_a_report_before_its_thread_has_run_and_keeps_it(tables, reported, ends_at):
    program, process = tables
    schedule, renewal = RenewalSchedule(), Renewal(7, 10, 100, lambda: 0.5, lambda: None)
    schedule.add(renewal)
    renewal.shared_times = program.new_row(7)
    renewal.shared_times.fill(10, False, renewal.valid_until)
    process.report(process.leases()[0], reported)
    assert (renewal.ends_at, renewal.is_over(104), renewal.is_at_risk(118)) == (ends_at, not ends_at, not ends_at)
    schedule.remove(renewal)  # its holder goes on releasing it for as long as it is valid
    assert (renewal.ends_at, process.leases()) == (ends_at, [])
