"""Like things have the same members, and ordinary Python on them is right or raises."""
# ruff: noqa: F811 (the fixtures are imported)

import copy
import pickle
from contextlib import contextmanager

import pytest

import raftkv
from raftkv import Put, Value
from raftkv.errors import InvalidRequest, LockLost, NotHeld
from tests.contract.recipes.clients import kv  # noqa: F401


def grant(kv):
    kv.pool("x").create({"gpu": 1})
    return kv.pool("x").acquire({"gpu": 1})


@contextmanager
def claim(work_queue, add):
    with work_queue:
        add("value")
        with work_queue.claim() as claimed:
            yield claimed


LEASED = {"held", "lost", "at_risk", "valid_for", "check"}
FENCED = LEASED | {"token", "guard"}
HOLDS = {
    "lock": (lambda kv: kv.lock("x"), FENCED | {"key"}),
    "semaphore": (lambda kv: kv.semaphore("x", 2), FENCED | {"key"}),
    "election": (lambda kv: kv.election("x").lead(), FENCED | {"key"}),
    "grant": (grant, FENCED | {"key"}),
    "item": (lambda kv: claim(queue := kv.queue("x"), queue.put), FENCED),
    "job": (lambda kv: claim(jobs := kv.jobs("x"), jobs.submit), FENCED),
    "double barrier": (lambda kv: kv.double_barrier("x", 1), LEASED),
    "group": (lambda kv: kv.group("x"), LEASED),
}


@pytest.mark.parametrize(("block", "members"), HOLDS.values(), ids=HOLDS)
def test_a_hold_from_its_start_to_its_loss(raftkv_cluster, kv, block, members):
    seen = []
    try:
        with block(kv) as hold:
            for cls in (type(hold), getattr(raftkv, "Async" + type(hold).__name__)):
                assert members - {"token"} <= set(dir(cls))
            hold.check()
            assert "token" not in members or (hold.token and hold.held)
            raftkv_cluster.disconnect(kv)
            for seconds in (0, 8, 8):
                raftkv_cluster.advance(seconds)
                seen.append((bool(hold.at_risk), bool(hold.lost), hold.valid_for > 0))
            raftkv_cluster.reconnect(kv)
            hold.check()
    except LockLost:
        seen.append("check has raised")
    assert seen == [(False, False, True), (True, False, True), (True, True, False), "check has raised"]


@pytest.mark.parametrize("kind", HOLDS)
def test_after_its_block_nothing_is_held(kv, kind):
    with HOLDS[kind][0](kv) as hold:
        pass
    assert not hold.held
    with pytest.raises(NotHeld):
        hold.check()


def test_whatever_has_a_value_has_it_as_text(kv):
    kv.put("c/k", "größe")
    kv.queue("q").put("größe")
    with kv.election("e").lead("größe") as election, kv.group("g") as group, kv.follow("c/") as config:
        group.update("größe")
        things = kv.get_kv("c/k"), election.leader(), *group.members(), *kv.queue("q").items(), kv.queue("q").claim()
        assert {thing.text for thing in things} == {config.get_text("c/k"), config.get_text("c/no", "größe")}


@pytest.mark.parametrize("joins", ["before", "inside"])
def test_the_block_of_a_group_ends_a_named_membership(kv, joins):
    group = kv.group("g")
    if joins == "before":
        group.join(member="a")
    with group:
        if joins == "inside":
            group.join(member="a")
        assert [member.name for member in group.members()] == [b"a"]
    assert not group.members()


def test_the_truth_of_results(kv):
    assert not kv.range(prefix="k") and not kv.delete_range("k", "l")
    assert not kv.txn().if_(Value("k") == "1").then(Put("k", "2")).commit()
    assert kv.txn().then(Put("k", "1")).commit()
    found = kv.range(prefix="k")
    assert found and kv.range(prefix="k", count_only=True)
    assert "k" in found and b"k" in found and "l" not in found
    match found:
        case (kvs, more, count, revision):
            assert [*reversed(found)] == [revision, count, more, kvs]
        case _:
            pytest.fail("a RangeResult is a sequence of four items")
    assert pickle.loads(pickle.dumps(found)) == copy.deepcopy(found) == found._replace(more=False) == (*found,)
    assert kv.delete_range("k", "l")


def test_the_truth_of_the_states_of_a_job(kv):
    job = kv.jobs("j").submit("x")
    assert not (job.succeeded or job.failed or job.cancelled or job.timed_out or job.submitted)
    assert kv.jobs("j").cancel(job.id).cancelled


@pytest.mark.parametrize("key", ["c/rate", "c/größe"])
def test_copies_and_changes_of_a_followed_mapping_accept_text_keys(kv, key):
    kv.put(key, "1")
    with kv.follow("c/") as config:
        copied = config.copy()
        for mapping in (copied, copied.copy(), copy.copy(copied), pickle.loads(pickle.dumps(copied))):
            assert mapping[key] == mapping.get(key) == mapping[key.encode()] == b"1"
            assert mapping.get("c/none") is None
        for keys in (next(config.changes()), config.keys(), list(config), copied):
            assert key in keys and key.encode() in keys and "c/none" not in keys
        assert repr(next(config.changes())) == repr({key.encode()})
        if key.isascii():
            assert dict(config)[key] == dict(config.items())[key] == b"1"
            assert next(config.changes()) == {key}
            assert config == {key: b"1"}


MISTAKES = {
    "in a queue": lambda kv: "x" in kv.queue("q"),
    "in a watch": lambda kv: "x" in kv.watch("k"),
    "wait_for": lambda kv: kv.wait_for("key"),
    "member_change": lambda kv: kv.member_change(remove="n1"),
    "avoid": lambda kv: kv.pool("p").acquire({"gpu": 1}, avoid="node"),
    "submit_all": lambda kv: kv.jobs("j").submit_all("abc"),
    "needs as text": lambda kv: kv.jobs("j").submit("x", needs="abc"),
    "needs as jobs": lambda kv: kv.jobs("j").submit("x", needs=[kv.jobs("j").submit("y")]),
    "needs as a generator": lambda kv: kv.jobs("j").submit("x", needs=(each for each in "ab")),
    "a job for its id": lambda kv: kv.jobs("j").wait(kv.jobs("j").submit("y")),
    "check": lambda kv: kv.rendezvous("r", 0).check("ready"),
    "wait": lambda kv: kv.rendezvous("r", 0).wait("ready"),
    "multi_get": lambda kv: kv.rendezvous("r", 0).multi_get(b"ready"),
    "multi_set": lambda kv: kv.rendezvous("r", 0).multi_set(["a", "b"], "12"),
}


@pytest.mark.parametrize("mistake", MISTAKES.values(), ids=MISTAKES)
def test_a_mistake_is_named(kv, mistake):
    with pytest.raises((TypeError, InvalidRequest), match=r"list|sequence|does not work|job\.id"):
        mistake(kv)


def test_the_id_of_an_item_can_be_text(kv):
    assert kv.queue("q").remove(kv.queue("q").put("x").decode())
    assert not kv.queue("q").retry("none")


def test_a_counter_refuses_a_comparison_with_a_number(raftkv_cluster):
    with raftkv.Client() as kv:
        counter = kv.counter("n")
        with pytest.raises(TypeError, match=r"counter\.value\(\)"):
            _ = counter == 0
        assert counter in {counter}
        assert counter != kv.counter("m")
