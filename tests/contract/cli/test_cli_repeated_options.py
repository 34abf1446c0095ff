"""A repeated option loses no part of a list or a map."""

import pytest

from tests.contract.messages import mentions


def test_of_a_single_value_and_of_the_endpoints_the_last_one_counts(cli, recording_cluster):
    options = [f"{name}={value}" for value in "ab" for name in ("--queue", "--id", "--class", "--endpoints")]
    assert cli("job", "submit", "x", *options).code == 0
    assert recording_cluster.kv.jobs("b").show("b").priority_class == "b"
    assert recording_cluster.options("endpoints") == [("b:2379",)]


@pytest.mark.parametrize(
    ("line", "facts"),
    [
        ("job cancel --label team=ann,run=7 --label team=bob", ["--label", "'team'"]),
        ("job submit x --resources gpu=1 --resources gpu=2", ["--resources", "'gpu'"]),
        ("job submit x --env A=1 --env A=2", ["--env", "'A'"]),
        ("job cancel --sweep a --sweep b", ["--sweep", "'a'", "'b'"]),
        ("pool set p --quota ann:cpu=1,gpu=1 --quota bob:gpu=2;ann:gpu=2", ["--quota", "'ann:gpu'"]),
    ],
)
def test_two_values_for_one_name_are_refused(bad_usage, line, facts):
    assert mentions(bad_usage(*line.split()), *facts)


def test_jobs_are_chosen_by_all_labels_and_need_all_that_was_named(cli, recording_cluster):
    for team in ("ann", "bob"):
        cli("job", "submit", "x", "--id", team, "--label", f"team={team}", "--label", "run=7")
    needs, resources = ("--needs", "ann", "--needs", "bob,ann"), ("--resources", "gpu=1", "--resources", "cpu=2")
    cli("job", "submit", "x", "--id", "c", *needs, *resources)
    job = recording_cluster.kv.jobs("jobs").show("c")
    assert (job.needs, job.resources) == (["ann", "bob"], {"gpu": 1, "cpu": 2})
    assert cli("job", "cancel", "--label", "team=ann", "--label", "run=7").stdout == b"ann\n"


def test_the_quotas_of_one_tenant_are_merged(cli, recording_cluster):
    quotas = ("--quota", "ann:gpu=1", "--quota", "ann:cpu=2", "--quota", "bob:gpu=3")
    assert cli("pool", "create", "p", "gpu=8,cpu=8", *quotas).code == 0
    assert recording_cluster.kv.pool("p").info().settings["quotas"] == {"ann": {"gpu": 1, "cpu": 2}, "bob": {"gpu": 3}}


@pytest.mark.parametrize("write", ["put key new", "del key"])
def test_all_guards_have_to_hold(cli, recording_cluster, write):
    kv = recording_cluster.kv
    first, second = (f"--guard={name}:{kv.put(name, '').revision}" for name in ("first", "second"))
    kv.put("key", "old")
    for guards in (("--guard=lost:1", first), (first, "--guard=lost:1")):
        assert cli(*write.split(), *guards).code == 1
    assert kv.get("key") == b"old"
    assert cli(*write.split(), first, second).code == 0
    assert kv.get("key") != b"old"
