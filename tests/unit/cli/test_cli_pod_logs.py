"""The dispatcher's copies of the output of pods, with the API server replaced by one pod in memory."""

import asyncio
import io
import json
import os
import uuid
from contextlib import contextmanager
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.jobs.fleet.log_files import Wanted
from raftkv.jobs.model.job import Job
from raftkv_cli.jobs.dispatch import pod_log_file, pod_logs
from raftkv_cli.jobs.dispatch.executor import ExecutorError
from raftkv_cli.jobs.dispatch.kubernetes import ANNOTATION, launch_id_for
from raftkv_cli.jobs.dispatch.pod_log_file import CUT, PodLogFile
from tests.support.waiting import wait_until

SCOPE = "0123abcd"
UID = str(uuid.UUID(int=1))
LAUNCH = launch_id_for(SCOPE, UID)
NAME = "a.1.7.log"


def stream_of(lines, since=""):
    """As the kubelet sends them, three in a second, and in its own time zone."""
    first = int(since[-3:-1] or 0) * 3
    stamped = (b"2027-01-05T14:00:%02d.%09d+01:00 %s" % (n // 3, n % 3 + 1, line) for n, line in enumerate(lines))
    return b"".join([*stamped][first:])


def append(path, stream, piece_bytes=2**16):
    """`stream` is a function of the time since which it is needed."""
    with open(path, "a+b", buffering=0) as file:
        log = PodLogFile(file)
        data = stream(log.since)
        for at in range(0, len(data), piece_bytes):
            log.add(data[at : at + piece_bytes])
    return log


@pytest.mark.slow
@given(
    texts=st.lists(st.sampled_from([b"", b"loss 0.5", b"\r10%\r20%", b"\xff", b"2027-01-05T13:00:00Z x"]), max_size=12),
    ends_with_newline=st.booleans(),
    breaks=st.lists(st.integers(0, 300), max_size=4),
    piece_bytes=st.integers(1, 100),
)
@example(texts=[b"", b"loss 0.5"], ends_with_newline=False, breaks=[118], piece_bytes=59)
def test_a_copy_is_exact_wherever_its_streams_break(tmp_path_factory, texts, ends_with_newline, breaks, piece_bytes):
    path = tmp_path_factory.getbasetemp() / "copy"
    path.write_bytes(b"")
    lines = [text + b"\n" for text in texts] + [b"done"] * (not ends_with_newline)
    for end in [*breaks, None]:
        append(path, lambda since, end=end: stream_of(lines, since)[:end], piece_bytes)
    assert path.read_bytes() == b"".join(lines)


def test_an_error_of_the_kubelet_is_no_output(tmp_path):
    log = append(tmp_path / "copy", lambda _: b"unable to retrieve container logs for containerd://ce28")
    assert log.has_refusal and not (tmp_path / "copy").read_bytes()


def test_a_large_copy_keeps_its_start_and_its_latest_lines(tmp_path, monkeypatch):
    for name, size in {"FILE_BYTES_MAX": 300, "START_BYTES": 10, "END_BYTES": 50}.items():
        monkeypatch.setattr(pod_log_file, name, size)
    lines = [b"%04d\n" % number for number in range(170)]
    append(tmp_path / "copy", lambda _: stream_of(lines), 100)
    start, end = (tmp_path / "copy").read_bytes().split(CUT)
    assert start == b"0000\n0001\n" and 50 <= len(end) < 300 and b"".join(lines).endswith(end)


class Site:
    """A pod, the proxy that leads to it, and the copies."""

    def __init__(self, folder):
        self.folder, self.lines, self.is_down, self.is_gone, self.said = folder, [b"began\n"], False, False, []
        self.state = {"running": {}}
        entry = {"machine": "dispatcher", "path": f"/elsewhere/{NAME}", "pod": f"train-0/{UID}"}
        self.job = Job("a", "", state="running", owners=[f"n0:{LAUNCH}"], logs=[entry])
        self.logs = None

    def start(self):
        executor = SimpleNamespace(logs=str(self.folder), namespace="/ml", why_no_logs="")
        self.logs = pod_logs.PodLogs(None, executor, SCOPE, self.said.append)

    @contextmanager
    def get(self, url, timeout_s):
        query = parse_qs(urlsplit(url).query)
        if "labelSelector" in query:
            mark = {ANNOTATION: json.dumps(["train-0", "a", 1, "main", ""])}
            status = {"containerStatuses": [{"name": "main", "state": self.state}]}
            pod = {"metadata": {"uid": UID, "annotations": mark}, "status": status}
            yield io.BytesIO(json.dumps({"items": [] if self.is_gone else [pod]}).encode())
        elif self.is_down:
            raise ExecutorError("no route to host")
        else:
            yield io.BytesIO(stream_of(self.lines, query.get("sinceTime", [""])[0]))

    def piece(self):
        return asyncio.run(self.logs.read(f"/elsewhere/{NAME}", Wanted(span_bytes=1000)))

    def read(self):
        return self.piece().data

    def finish(self):
        self.state = {"terminated": {"exitCode": 0}}
        wait_until(lambda: not self.logs.follow(self.job, LAUNCH, has_ended=True), "the copy")


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = Site(tmp_path)
    monkeypatch.setattr(pod_logs, "Proxy", lambda accepted: site)
    for name, seconds in {"PAUSE_S_MIN": 0.001, "PAUSE_S_MAX": 0.002, "CATCH_UP_S": 0.05, "POLL_S": 0.005}.items():
        monkeypatch.setattr(pod_logs, name, seconds)
    site.start()
    yield site
    site.is_gone = True


def test_a_copy_gets_its_name_only_when_it_is_complete(site):
    site.logs.on_change(site.job)
    wait_until((site.folder / "unfinished" / NAME).exists, "the copy")
    wait_until(lambda: site.read() == b"began\n", "the first line")
    assert site.logs.follow(site.job, LAUNCH) and not (site.folder / NAME).exists()
    assert site.piece().is_partial
    site.lines.append(b"ended")
    site.finish()
    assert not site.piece().is_partial
    assert site.read() == (site.folder / NAME).read_bytes() == b"began\nended"


def test_trouble_is_said_once_and_a_pod_that_is_gone_meanwhile_leaves_a_note(site):
    site.is_down = True
    site.logs.on_change(site.job)
    wait_until(lambda: site.said, "the message")
    with pytest.raises(OSError, match="no route to host"):
        site.read()
    site.is_gone = True
    wait_until((site.folder / NAME).exists, "the copy")
    assert b"output may be missing" in site.read() and len(site.said) == 1


@pytest.mark.parametrize("has_reported", [True, False])
def test_the_copy_of_a_pod_that_is_gone_is_complete_only_if_its_attempt_has_ended(site, has_reported):
    site.logs.on_change(site.job)
    wait_until((site.folder / "unfinished" / NAME).exists, "the copy")
    if has_reported:
        site.logs.on_change(Job("a", "", state="queued", logs=site.job.logs))
    site.is_gone = True
    wait_until((site.folder / NAME).exists, "the copy")
    assert (site.read() == b"began\n") == has_reported


@pytest.mark.parametrize(
    "forged", [{"pod": f"train-0/{uuid.UUID(int=2)}"}, {"pod": f"../x/{UID}"}, {"path": ".bashrc"}]
)
def test_a_forged_entry_gets_no_copy(site, forged):
    site.job.logs[0] |= forged
    wait_until(lambda: site.logs.follow(site.job, LAUNCH) is not None and not site.logs._copies, "no copy")
    assert not os.listdir(site.folder)
    with pytest.raises(OSError, match="has no copy"):
        site.read()


def test_the_oldest_copies_are_deleted_and_no_other_file(site, monkeypatch):
    monkeypatch.setattr(pod_logs, "FOLDER_BYTES_MAX", 3 * pod_logs.FILE_BYTES_MIN)
    for age, name in enumerate(["b.1.3.log", "c.1.2.log", "d.1.1.log", "notes.txt"]):
        (site.folder / name).touch()
        os.utime(site.folder / name, (10 - age, 10 - age))
    site.finish()
    assert sorted(os.listdir(site.folder)) == [NAME, "b.1.3.log", "c.1.2.log", "notes.txt", "unfinished"]
