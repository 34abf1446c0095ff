"""A start with a damaged log: what it costs, what is written when, and what a crash or an older version does in
between.
"""

from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from raftkv.errors import Corruption, NoSpace
from raftkv.server.member.startup import open_state
from raftkv.server.raft.configurations import encode_configuration
from raftkv.server.raft.messages import ENTRY_CONFIGURATION, Configuration, Entry, HardState
from raftkv.server.wal import frame, mark, vote
from raftkv.server.wal.segment import DAMAGED_SUFFIX
from raftkv.server.wal.wal import Wal
from tests.support.fakedisk import FakeDisk
from tests.unit.server.wal.logs import (
    DIRECTORY,
    IDENTITY,
    LIMITS,
    create,
    entries,
    entry,
    recovered,
    save,
    segment_paths,
)
from tests.unit.server.wal.offsets import frame_offsets

THREE, ALONE = Configuration(frozenset({7, 8, 9})), Configuration(frozenset({7}))
LAST, TERM, VOTE = 40, 3, 8
WRITTEN = entries(1, LAST, term=TERM, size_bytes=200)
PROOF = f"{DIRECTORY}/{vote.PROOF_NAME}"


class PowerLoss(BaseException):
    pass


def written_log(*, closed=False):
    """One entry in each frame, in four segments. The only vote is in the first frames."""
    wal, disk = create()
    save(wal, [], HardState(TERM, VOTE, 0))
    for one in WRITTEN:
        save(wal, [one])
    if closed:
        wal.close()
    assert len(segment_paths(disk)) == 4
    return disk


def start(disk, applied_index, configuration=THREE, *, may_repair=True):
    disk.kill()
    store = SimpleNamespace(
        applied_index=applied_index,
        applied_term=TERM if applied_index else 0,
        configuration=encode_configuration(configuration),
    )
    wal, _, saved = open_state(Wal.read(disk, DIRECTORY), IDENTITY, store, THREE, LIMITS, may_repair=may_repair)
    return wal, saved


def place_of(disk, index):
    data = WRITTEN[index - 1].data
    return next((path, disk.contents(path).index(data)) for path in segment_paths(disk) if data in disk.contents(path))


def damage_entry(disk, index):
    disk.damage(*place_of(disk, index), b"\xa5" * 16)


def lasting(disk):
    return {path: data for path, data in disk.files().items() if not path.endswith(".tmp")}


def behind(saved, index):
    return [one for one in saved.entries if one.index > index]


def assert_nothing_lost(saved, applied_index):
    assert (saved.lacks_before, saved.hard_state.term, saved.hard_state.vote) == (0, TERM, VOTE)
    assert behind(saved, applied_index) == WRITTEN[applied_index:]


@pytest.mark.slow
@pytest.mark.parametrize("garbage", [b"\xa5" * 16, bytes(512), b"\xa5" * 512], ids=["bytes", "zeros", "sector"])
def test_damage_anywhere_before_the_stores_index_costs_nothing(garbage):
    """Headers of segments and of frames included, on an only member, too."""
    whole = written_log()
    last_path, last_offset = place_of(whole, 36)
    for path in segment_paths(whole):
        end = last_offset if path == last_path else len(whole.contents(path))
        for offset in range(0, end - len(garbage), 53):
            disk = written_log()
            disk.damage(path, offset, garbage)
            assert_nothing_lost(start(disk, 36, ALONE)[1], 36)
            assert behind(recovered(disk), 36) == WRITTEN[36:], f"{path} at {offset}: the new log is intact"


def test_after_a_clean_stop_the_last_entry_is_old_too():
    disk = written_log(closed=True)
    damage_entry(disk, LAST)
    assert_nothing_lost(start(disk, LAST)[1], LAST)


def test_many_damaged_places_and_a_flipped_bit_behind_them():
    disk = written_log()
    for index in (2, 3, 17, 30):
        damage_entry(disk, index)
    path, offset = place_of(disk, 35)
    disk.flip_bit(path, 8 * offset)
    assert_nothing_lost(start(disk, 30)[1], 30)


@pytest.mark.parametrize("number", [0, 1])
def test_a_missing_segment_whose_entries_are_in_the_store(number):
    disk = written_log()
    disk.unlink(segment_paths(disk)[number])
    assert_nothing_lost(start(disk, 35)[1], 35)


@pytest.mark.parametrize("compacted", [16, 32], ids=["the next one is there", "the next one is deleted, too"])
@pytest.mark.parametrize("applied_index", [0, 35], ids=["without a store", "with it"])
def test_an_outdated_segment_from_an_earlier_copy(compacted, applied_index):
    wal, disk = create()
    save(wal, WRITTEN[:2], HardState(TERM, VOTE, 0))
    first_copy = {path: disk.contents(path) for path in segment_paths(disk)}
    for one in WRITTEN[2:]:
        save(wal, [one])
    wal.compact(compacted, TERM)
    for path, data in first_copy.items():
        assert path not in segment_paths(disk)
        disk.put(path, data)
    assert_nothing_lost(start(disk, applied_index)[1], applied_index or compacted)


@pytest.mark.parametrize("index", [21, 30, LAST])
def test_damage_behind_the_store_costs_the_vote_until_an_entry_of_a_later_term(index):
    disk = written_log()
    damage_entry(disk, index)
    before = lasting(disk)
    for _ in range(3):
        wal, saved = start(disk, 20)
        assert (saved.lacks_before, saved.hard_state.term, saved.hard_state.vote) == (TERM + 1, TERM + 1, 0)
        assert saved.entries == WRITTEN[20 : index - 1]
        wal.compact(20, TERM)
        wal.close()
        assert before.items() <= lasting(disk).items(), "while it waits, it only adds the mark"

    wal, _ = start(disk, 20)
    save(wal, WRITTEN[index - 1 :], HardState(TERM + 2, 0, 20))
    assert all(disk.contents(path + DAMAGED_SUFFIX) == before[path] for path in before if path.endswith(".wal"))
    wal, saved = start(disk, 20)
    assert (saved.lacks_before, saved.entries) == (TERM + 1, WRITTEN[20:])
    save(wal, [entry(LAST + 1, TERM + 2)])
    assert mark.read(disk, DIRECTORY) == 0
    assert start(disk, 20)[1].lacks_before == 0


@pytest.mark.parametrize("applied_index", [0, 1], ids=["without a store", "with a store from before the log"])
def test_a_log_stays_while_the_member_waits_for_a_store_and_for_the_entries_behind_the_damage(applied_index):
    """The frames behind the damage go on at the log's start, but only a frame before the damage says where that is."""
    wal, disk = create()
    save(wal, WRITTEN[:2], HardState(TERM, VOTE, 0))
    wal.compact(2, TERM)
    save(wal, [], HardState(TERM, VOTE, 2))
    save(wal, WRITTEN[2:4])
    (path,) = segment_paths(disk)
    without_entries = frame_offsets(disk.contents(path))[-3]
    disk.damage(path, without_entries + frame.HEADER_BYTES, b"rotten")
    before = lasting(disk)
    for _ in range(3):
        wal, saved = start(disk, applied_index)
        assert (saved.lacks_store, saved.lacks_before, saved.log_start_index, saved.entries) == (True, TERM + 1, 2, [])
        wal.close()
        assert disk.files().get(path) == before[path], "the only copy of entries 3 and 4"

    save(start(disk, applied_index)[0], [], HardState(TERM + 2, 0, 2))
    assert disk.contents(path + DAMAGED_SUFFIX) == before[path]


def test_a_lost_newest_segment_costs_the_vote():
    disk = written_log()
    disk.unlink(segment_paths(disk)[-1])
    wal, saved = start(disk, 20)
    assert saved.lacks_before == TERM + 1
    save(wal, [], HardState(TERM + 2, 0, 20))
    assert start(disk, 20)[1].entries == saved.entries


def test_frames_that_end_before_the_store_prove_nothing():
    disk = written_log()
    damage_entry(disk, 3)
    assert start(disk, LAST + 5)[1].lacks_before == TERM + 1


@pytest.mark.slow
@pytest.mark.parametrize("index", [5, 30], ids=["nothing is lost", "entries are lost"])
def test_a_power_loss_at_every_step_of_a_repair(index):
    for step in range(1000):
        disk = written_log()
        damage_entry(disk, index)
        damaged = {path: disk.contents(path) for path in segment_paths(disk)}
        left = iter(range(step))

        def fail(operation, path, left=left):
            if next(left, None) is None:
                raise PowerLoss

        disk.fault = fail
        try:
            save(start(disk, 20)[0], [], HardState(TERM + 2, 0, 20))
        except PowerLoss:
            disk.fault = None
        else:
            break
        disk.crash(Random(step))
        _, saved = start(disk, 20)
        assert saved.hard_state.term >= TERM
        assert (saved.entries, saved.lacks_before > TERM) == (
            (WRITTEN[20:], False) if index == 5 else (WRITTEN[20:29], True)
        )
        files = disk.files()
        assert all(data in (files.get(path), files.get(path + DAMAGED_SUFFIX)) for path, data in damaged.items())
    assert 20 < step < 999


def test_a_full_disk_delays_the_new_log_and_loses_nothing():
    disk = written_log()
    damage_entry(disk, 5)
    disk.unlink(f"{DIRECTORY}/next.tmp")
    before = lasting(disk)
    disk.capacity_bytes = sum(map(len, disk.files().values()))
    with pytest.raises(NoSpace):
        start(disk, 20)
    assert all(disk.contents(path) == before[path] for path in before if path.endswith(".wal"))
    disk.capacity_bytes *= 2
    assert_nothing_lost(start(disk, 20)[1], 20)


@pytest.mark.parametrize(
    ("how", "advice"),
    [
        ("self_repair is off", "replace this member"),
        ("an older version has run", "replace this member"),
        ("it is alone", "run `raftkv recover`"),
        ("the others are learners", "run `raftkv recover`"),
    ],
)
def test_a_member_that_cannot_repair_its_log_stops_and_changes_nothing(how, advice):
    disk = written_log()
    damage_entry(disk, LAST)
    if how == "an older version has run":
        disk.unlink(PROOF)
    configuration = {"it is alone": ALONE, "the others are learners": replace(ALONE, learners=frozenset({8}))}
    before = disk.files()
    with pytest.raises(Corruption, match=advice):
        start(disk, 20, configuration.get(how, THREE), may_repair=how != "self_repair is off")
    assert disk.files() == before


def test_the_last_member_of_a_shrunk_cluster_does_not_wait_for_a_store():
    wal, disk = create()
    changes = [
        Entry(index, TERM, ENTRY_CONFIGURATION, encode_configuration(c)) for index, c in ((1, THREE), (2, ALONE))
    ]
    save(wal, changes, HardState(TERM, VOTE, 0))
    wal.compact(1, TERM)
    with pytest.raises(Corruption, match="no other member votes"):
        start(disk, 0)


def test_the_configuration_of_the_copy_is_not_used_after_an_older_version_has_run():
    """That version may have compacted a change away.

    A member that counts votes by the old one could lead beside another.
    """
    disk = written_log()
    start(disk, 20)[0].compact(20, TERM)
    assert start(disk, 0)[1].configuration == THREE
    disk.unlink(PROOF)
    for _ in range(2):
        assert not start(disk, 0)[1].configuration.voters
    start(disk, 20, grown := Configuration(frozenset({7, 8, 9, 10, 11})))
    assert start(disk, 0)[1].configuration == grown


@pytest.mark.parametrize(("lacks_before", "is_marked"), [(TERM, False), (TERM + 1, True)])
def test_the_mark_of_0_3_is_moved_or_cleared(lacks_before, is_marked):
    disk = written_log()
    vote.write(disk.open(f"{DIRECTORY}/{vote.NAME}"), vote.Vote(lacks_before, 0, lacks_before))
    assert start(disk, 20)[1].lacks_before == mark.read(disk, DIRECTORY) == lacks_before * is_marked
    assert vote.read(disk, DIRECTORY).lacks_before == 0


@pytest.mark.slow
def test_a_log_that_is_damaged_all_over_is_given_up_quickly():
    wal, disk = create(limits=replace(LIMITS, wal_segment_bytes=1 << 20))
    for index in range(1, 2000):
        save(wal, [entry(index, TERM)], HardState(TERM, VOTE, 0))
    (path,) = segment_paths(disk)
    for offset in frame_offsets(disk.contents(path))[1:-2]:
        disk.damage(path, offset + frame.HEADER_BYTES, b"rotten")
    files = Wal.read(disk, DIRECTORY)
    assert len(files.damage) < 200
    assert start(disk, 20)[1].lacks_before == TERM + 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "value", [bytes(100), b"\x01" * 300, b"x" * 700 + b"\x01", bytes(600) + b"\x01" + bytes(600)], ids=len
)
def test_no_torn_write_is_called_damage(value):
    """At every position to the sectors, with every choice of them. The numbers in the header have several bytes."""
    wal, disk = create(limits=replace(LIMITS, wal_segment_bytes=1 << 16))
    for _ in range(300):
        save(wal, [], HardState(1, 0, 0))
    (path,) = segment_paths(disk)
    clean = disk.contents(path)
    last = frame.decode(memoryview(clean), frame_offsets(clean)[-2])
    for padding in range(0, 512, 8):
        head, body, seed = frame.encode(
            [b"\0" * (padding + 8)], batch=last.batch + 1, offset=last.end, seed=last.checksum
        )
        begin = last.end + len(head + body)
        records = frame.encode_entries([Entry(1, 1, 1, value)])
        torn = b"".join(frame.encode(records, batch=last.batch + 2, offset=begin, seed=seed)[:2])
        sectors = range(begin // 512 * 512, begin + len(torn), 512)
        for lost in range(1, 2 ** len(sectors)):
            data = bytearray((clean[: last.end] + head + body + torn).ljust(len(clean), b"\0"))
            for number, sector in enumerate(sectors):
                if lost >> number & 1:
                    data[max(sector, begin) : sector + 512] = bytes(sector + 512 - max(sector, begin))
            copy = FakeDisk()
            copy.put(path, bytes(data))
            assert not Wal.read(copy, DIRECTORY).damage, f"at {begin}, sectors {lost:b}"


def test_a_vote_that_only_the_copy_has_is_in_the_log_before_the_member_acts_on_it():
    """Otherwise the loss of the copy would let it vote again."""
    disk = written_log()
    vote.write(disk.open(f"{DIRECTORY}/{vote.NAME}"), vote.Vote(TERM + 1, 9))
    start(disk, 20)
    disk.unlink(f"{DIRECTORY}/{vote.NAME}")
    assert recovered(disk).hard_state == HardState(TERM + 1, 9, 0)


def test_a_repair_that_0_3_has_begun_goes_on():
    disk = written_log()
    damage_entry(disk, LAST)
    disk.unlink(PROOF)
    vote.write(disk.open(f"{DIRECTORY}/{vote.NAME}"), vote.Vote(TERM + 1, 0, TERM + 1))
    assert start(disk, 20)[1].lacks_before > TERM
