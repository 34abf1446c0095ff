"""`--break TOKEN` ends the hold that was shown, and nothing else."""

import pytest


def test_a_late_break_does_not_hit_a_later_hold_on_the_same_lease(cli, recording_cluster):
    kv = recording_cluster.kv
    with kv.lease(3600) as lease:
        with kv.lock("report", lease=lease) as report:
            shown = str(report.token)
        with kv.lock("merge", lease=lease), kv.lock("report", lease=lease):
            for name in ("report", "merge"):
                code, _, error = cli("lock", name, "--break", shown)
                assert (code, "nothing was changed" in error, len(kv.lock(name).queue())) == (3, True, 1)


@pytest.mark.parametrize(("verb", "place"), [("lock", ""), ("elect", ""), ("semaphore", "h/"), ("lock", "m/")])
def test_only_one_of_several_holders_loses_it(cli, recording_cluster, verb, place):
    kv = recording_cluster.kv
    lease = kv.lease_grant(3600).id
    first, second = (kv.put(f"x/{place}{lease:x}-{each}-r", "", lease=lease).revision for each in (1, 2))
    assert cli(verb, "x", "--break", str(second)) == (0, b"OK\n", "")
    assert [entry.create_revision for entry in kv.range(prefix="x/").kvs] == [first]


def test_other_keys_below_the_name_are_not_deleted(cli, recording_cluster):
    kv = recording_cluster.kv
    with kv.lock("x/inner") as inner:
        for token in (kv.put("x/data", "").revision, inner.token):
            assert cli("lock", "x", "--break", str(token)).code == 3
        assert kv.count("x/") == 2


@pytest.mark.parametrize(
    ("name", "key", "evidence"),
    [
        ("q/raftkv.fleet/m", "q/raftkv.fleet/m/{}", ""),
        ("q/raftkv.fleet", "q/raftkv.fleet/m/{}", ""),
        ("q/raftkv.fleet/g/0123", "q/raftkv.fleet/g/0123/{}", ""),
        ("rdzv/run.nodes/g1f/n", "rdzv/run.nodes/g1f/n/{}", ""),
        ("q/c/7", "q/c/7/{}-0a1b2c3d", "q/bell"),
        ("celery/w", "celery/w/{}", "celery/o/{}"),
    ],
)
def test_own_records_are_refused_but_a_lock_with_such_a_name_is_not(cli, recording_cluster, name, key, evidence):
    kv = recording_cluster.kv
    lease = kv.lease_grant(3600).id
    key, evidence = key.format(f"{lease:x}"), evidence.format(f"{lease:x}")
    token = str(kv.put(key, "{}", lease=lease).revision)
    kv.put(evidence or "other", "")
    for verb in ("lock", "elect", "semaphore"):
        code, output, error = cli(verb, name, "--break", token)
        assert (code, output, "is not a lock" in error, kv.count(key)) == (1, b"", True, 1)
    assert cli("lock", name, "--queue", "-o", "json").stdout == b"[]\n"
    if evidence:
        kv.delete(evidence)
        assert cli("lock", name, "--break", token).code == 0


@pytest.mark.parametrize(
    "line",
    [
        "lock --break 4",
        "lock x --break 0",
        "lock x --break 4 --queue",
        "lock x --break 4 -- true",
        "semaphore x --break 4 --resize 2",
        "elect x --break 4 --leader",
        "elect x host-a --break 4",
    ],
)
def test_break_refuses_conflicting_options(bad_usage, line):
    bad_usage(*line.split())
