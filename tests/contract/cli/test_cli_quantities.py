"""Durations, times, sizes, resources and ids of leases, as users type them."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.contract.messages import mentions


@pytest.mark.parametrize(("text", "seconds"), [("0.5", 0.5), ("5s", 5), ("1.5m", 90), ("2h", 7200), ("1d", 86_400)])
def test_durations(cli, recording_cluster, text, seconds):
    assert cli("put", "k", "v", "--ttl", text, f"--timeout={text}").code == 0
    assert recording_cluster.was_asked("put", ttl=seconds)
    assert recording_cluster.options("timeout") == [(seconds,)]
    job = cli("job", "submit", "x", "--run-limit", text, "--keep", text, "-o", "json").document
    assert (job["run_limit"], job["keep"]) == (seconds, seconds)


@pytest.mark.parametrize("line", ["put k v --ttl", "job submit x --run-limit", "lock x --wait"])
def test_what_is_no_duration_is_refused(bad_usage, line):
    for text in ("", "soon", "s", "-1", "nan"):
        assert mentions(bad_usage(*line.split(), text), line.split()[-1], repr(text))


@pytest.mark.parametrize("form", ["%H:%M", "%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M%z"])
def test_a_job_starts_at_a_local_time(cli, recording_cluster, form):
    start = (datetime.now(UTC) + timedelta(hours=5)).astimezone()
    assert cli("job", "submit", "x", "--id", "a", "--at", start.strftime(form)).code == 0
    jobs = recording_cluster.kv.jobs("jobs")
    for hours, state in ((3.5, "submitted"), (2, "queued")):  # The clocks may be put back by an hour meanwhile.
        recording_cluster.advance(hours * 3600)
        jobs.reap()
        assert jobs.show("a").state == state


@pytest.mark.parametrize("text", ["", "x", "25:00", "12:60", "12", "1:2:3", "2027-02-30", "2027-13-01T00:00", "::::"])
def test_what_is_no_time_is_refused(bad_usage, text):
    error = bad_usage("job", "submit", "x", "--at", text)
    assert mentions(error, "--at", repr(text)) and "passed" not in error


def test_a_time_that_has_passed_is_refused(bad_usage):
    yesterday = datetime.now() - timedelta(days=1)  # noqa: DTZ005
    assert mentions(bad_usage("job", "submit", "x", "--at", yesterday.isoformat()), "--at", "passed")


def test_sizes(cli, recording_cluster):
    recording_cluster.kv.role_add("team")
    sizes = {"7": 7, "7B": 7, "64KiB": 2**16, "2 MiB": 2**21, "1GiB": 2**30, "1TiB": 2**40, "none": None}
    for text, size in sizes.items():
        assert cli("role", "set-quota", "team", "--bytes", text).code == 0
        assert recording_cluster.was_asked("role_set_quota", bytes=size)


def test_what_is_no_size_is_refused(bad_usage):
    for text in ("", "much", "-1", "MiB"):
        assert mentions(bad_usage("role", "set-quota", "team", "--bytes", text), "--bytes", repr(text))


def test_a_resource_is_an_amount_or_a_text(cli, recording_cluster):
    job = cli("job", "submit", "x", "--resources", "gpu=1, mem_gb=0.5,gpu_model=4090,zone=eu", "-o", "json").document
    assert job["resources"] == {"gpu": 1, "mem_gb": 0.5, "gpu_model": "4090", "zone": "eu"}


def test_the_id_of_a_lease_is_hexadecimal(cli, recording_cluster):
    lease = recording_cluster.kv.lease_grant(600).id
    for text in (f"{lease:016x}", f"{lease:X}"):
        assert cli("put", text, "v", "--lease", text).code == 0
        assert recording_cluster.kv.get_kv(text).lease == lease
