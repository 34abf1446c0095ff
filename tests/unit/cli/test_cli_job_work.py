"""The parts of `raftkv job work` that need no cluster: hardware, commands, variables, causes and its state."""

import logging
import os
import shutil
import signal
import subprocess

import pytest

import raftkv
from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.tls import Tls
from raftkv.errors import InvalidRequest
from raftkv.jobs.fleet.logs import LOGS_MAX, with_log
from raftkv_cli.connection.command_endpoints import CommandEndpoints
from raftkv_cli.connection.settings import Settings
from raftkv_cli.jobs.work import hardware, launch, state, supervisor
from raftkv_cli.jobs.work.causes import cause_of, last_lines
from raftkv_cli.jobs.work.supervisor import Ending
from raftkv_cli.jobs.work.worker import messages
from raftkv_cli.supervision.deadlines import deadlines_of
from tests.support.cases import first_quick

linux = pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="needs /proc")


@pytest.mark.parametrize(
    ("validities", "grace", "deadlines"),
    [
        ([(300, 300)], 30, (1268, 1298)),
        ([(300, 300)], 3600, (1223, 1298)),
        ([(300, 300), (20, 20)], 30, (1014, 1019)),
        ([(0, 300), (300, 300)], 30, (968, 998)),
    ],
)
def test_a_job_ends_before_the_first_of_its_leases(validities, grace, deadlines):
    assert deadlines_of(1000, validities, grace) == deadlines


def test_a_control_group_limits_cores_and_memory():
    files = {
        "/proc/self/cgroup": "0::/worker\n",
        "/proc/self/mountinfo": "30 24 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n",
        "/sys/fs/cgroup/cpu.max": "max 100000\n",
        "/sys/fs/cgroup/worker/cpu.max": "100000 100000\n",
        "/sys/fs/cgroup/worker/memory.max": f"{2**29}\n",
        "/sys/fs/cgroup/worker/memory.events": "oom 0\noom_kill 0\n",
    }
    assert hardware.find_resources({"gpu": 0}, {}, files.get)[0] == {"cpu": 1, "mem_gb": 0.5, "gpu": 0}
    assert hardware.memory_events_path(files.get) == "/sys/fs/cgroup/worker/memory.events"


@pytest.mark.parametrize("line", ["true", "[ -e x ] && y", '"/my tools/train"', "{ a; b; }"])
def test_text_is_for_the_shell(line):
    assert launch.command_of(line) == [shutil.which("bash"), "--norc", "-eo", "pipefail", "-c", line]


@pytest.mark.parametrize(
    ("first", "words"), [("#!/bin/sh", ["/bin/sh"]), ("#! /usr/bin/env -S python -u", ["/usr/bin/env", "-S python -u"])]
)
def test_a_script_of_any_length_is_for_the_program_that_it_names(first, words):
    assert launch.command_of(f"{first}\n{'#' * 200_000}", "script") == [*words, "script"]


@pytest.mark.parametrize("payload", ["", " ", "7", "null", "[]", '{"lr": 1}', '["a", null]', "a\0", "a" * 200_000])
def test_a_payload_that_is_no_command_is_refused(payload):
    with pytest.raises(ValueError, match="command"):
        launch.command_of(payload)


def test_a_job_gets_no_login():
    logins = {f"RAFTKV_{name}": "x" for name in ("USER", "PASSWORD", "CERT", "KEY", "CONFIG", "JOIN_USER")}
    logins |= {"ETCDCTL_USER": "a:b", "BROKER": "raftkv://w:s%2F3@a:1", "COPY": "s/3", "CREDENTIALS_DIRECTORY": "/run"}
    settings = Settings(("a:1", "b:1"), user="w", tls=Tls("/ca.pem", "/w.pem", "/w.key"))
    assert launch.shared_variables({**logins, "PATH": "/s/3/bin"}, settings, "s/3") == {
        "PATH": "/s/3/bin",
        "PYTHONUNBUFFERED": "1",
        "RAFTKV_CACERT": "/ca.pem",
    }
    endpoints = CommandEndpoints(settings, ClusterView(settings.endpoints))
    assert endpoints.variables() == {"RAFTKV_ENDPOINTS": "a:1,b:1"}


def test_every_name_has_a_file_of_its_own(tmp_path):
    texts = ["..", ".", "a/b", "a%2Fb", "-rf", "%2Drf", "/", "a\n\x1b", "\udcff", "é" * 999, "é" * 998 + "x", "~"]
    for text in texts:
        (tmp_path / launch.file_name(text)).touch(exist_ok=False)
    assert [path.name[0] in ".-~" for path in tmp_path.iterdir()] == [False] * len(texts)


@pytest.mark.parametrize(
    ("ending", "cause"),
    [
        (Ending(0, had_memory_kill=True, tail="CUDA out of memory, trying a smaller batch"), ""),
        (Ending(3, had_memory_kill=True), "exit code 3"),
        (Ending(-9), "killed by SIGKILL"),
        (Ending(139), "exit code 139 (as after SIGSEGV)"),
        (Ending(127), "exit code 127 (a command was not found)"),
        (Ending(-9, had_memory_kill=True), "out of memory: the kernel has killed a process (killed by SIGKILL)"),
        (Ending(137, had_memory_kill=True), "out of memory: the kernel has killed a process (exit code 137)"),
        (
            Ending(1, had_memory_kill=True, tail="traceback : Signal 9 (SIGKILL) received by PID 7"),
            "out of memory: the kernel has killed a process (exit code 1)",
        ),
        (Ending(1, tail="torch.OutOfMemoryError: CUDA out of memory. Tried"), "out of GPU memory (exit code 1)"),
    ],
)
def test_causes(ending, cause):
    assert cause_of(ending) == cause


def test_only_a_new_kill_for_memory_counts(tmp_path):
    events = tmp_path / "memory.events"
    events.write_text("oom 9\noom_kill 4\n")
    kills = supervisor.MemoryKills(str(events))
    assert not kills.is_recent()
    events.write_text("oom 9\noom_kill 5\n")
    assert kills.is_recent()


def test_last_lines_are_those_of_a_terminal():
    assert last_lines("old\n" * 50 + " 1%\r99%\r\n\x1b[31mred\x1b[0m\n\n") == "old\n" * 18 + "99%\nred"


@pytest.mark.parametrize("kind", ["full", "missing", "hanging"])
def test_the_disk_of_the_log_holds_up_no_job(tmp_path, monkeypatch, kind):
    os.mkfifo(tmp_path / "fifo")  # opening it waits for a reader
    path = {"full": "/dev/full", "missing": f"{tmp_path}/fifo/log", "hanging": f"{tmp_path}/fifo"}[kind]
    if kind == "hanging":
        monkeypatch.setattr(supervisor, "DISK_SECONDS", 0.1)
    elif kind == "full" and not os.path.exists(path):
        pytest.skip("needs /dev/full")
    reading, writing = os.pipe()
    output = supervisor.Output(reading, path)
    with open(writing, "wb") as pipe:
        pipe.write(b"x" * 2 * supervisor.CHUNKS_MAX * supervisor.CHUNK_BYTES + b"the end")
    output.finish()
    assert output.problem
    assert output.tail.endswith(b"the end")
    os.close(reading)


@linux
@pytest.mark.parametrize("is_same", [True, False])
def test_a_process_that_only_has_the_pid_of_a_job_is_left_alone(tmp_path, is_same):
    with subprocess.Popen(["sleep", "60"], start_new_session=True) as process:
        record = state.Record(tmp_path, "0123abcd")
        with open(record.create(state.Held("jobs", "m:1", [7, 8])), "w") as file:
            assert record.is_supervised()
            file.write(f"{process.pid} {supervisor.identity_of(process.pid)}{'' if is_same else '0'}\n")
        assert not record.is_supervised()
        record.end_processes(1.0)
        process.kill()
    assert process.returncode == (-signal.SIGTERM if is_same else -signal.SIGKILL)
    assert record.held() == ("jobs", "m:1", [7, 8])


@pytest.mark.parametrize("content", first_quick([b"", b'{"endpo', b"\0" * 50, b"[]\n\xff\n"]))
def test_a_record_after_a_power_cut(tmp_path, content):
    (tmp_path / "0123abcd.job").write_bytes(content)
    [record] = state.records_in(tmp_path)
    record.end_processes(1.0)
    assert record.held() is None


@pytest.mark.parametrize(
    "options",
    [
        {"env": ["A=b"]},
        {"env": {"A=": "b"}},
        {"env": {"A": None}},
        {"env": {"CUDA_VISIBLE_DEVICES": 0}},
        {"directory": 7},
        {"sigterm": "some"},
        {"sigterm": True},
    ],
)
def test_a_job_with_invalid_options_is_refused(options):
    with pytest.raises(InvalidRequest):
        raftkv.NewJob("true", **options).made("a")


def test_the_logs_of_a_job_stay_small():
    job = raftkv.NewJob("true").made("a")
    for attempt in range(100):
        for more in ({}, {"last_lines": "x"}):
            job = with_log(job, {"attempt": attempt, "machine": "m", "path": f"/{attempt}", **more})
    assert [log["attempt"] for log in job.logs] == list(range(100 - LOGS_MAX, 100))
    assert [log["attempt"] for log in job.logs if "last_lines" in log] == [98, 99]


def test_warnings_of_the_client_do_not_recommend_a_lease_process(capfd):
    with messages():
        logging.getLogger("raftkv.client").warning("lease %x is lost. Use lease_process=True. Use a longer ttl", 31)
    assert capfd.readouterr().err == "raftkv job: lease 1f is lost. Use a longer ttl\n"
