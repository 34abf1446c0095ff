"""No damaged page of the store's file is taken for a good one, whatever a commit, a crash or an older version did."""

import fcntl
import os
import random
import re
import shutil
from contextlib import closing
from mmap import PAGESIZE

import lmdb
import pytest

from raftkv.common.limits import Limits
from raftkv.errors import Corruption, DiskFailure
from raftkv.server.store.keyspace import page_sums
from raftkv.server.store.keyspace.keyspace import HEAD, LOG, META, TABLE_NAMES, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.keyspace.lmdb_pages import all_trees, changed_pages, find_small_value, read_meta
from raftkv.server.store.keyspace.page_sums import SUMS_SUFFIX
from raftkv_jepsen.nemesis import damage
from tests.support.systems import needs_linux

LIMITS = Limits()
KEYS = [b"%05d" % number for number in range(4000)]


def fill(keyspace, seed=1, commits=6):
    draw = random.Random(seed)
    for number in range(commits):
        puts = [(key, draw.randbytes(draw.choice((10, 150, 150, 5000)))) for key in sorted(draw.sample(KEYS, 300))]
        keyspace.commit(
            [
                TableChange(HEAD, puts, draw.sample(KEYS, 50)),
                TableChange(LOG, [(b"%05d" % number, draw.randbytes(20_000))], append=True),
                TableChange(META, [(b"state", b"%d" % number)]),
            ]
        )
    keyspace.renew()


def made_store(folder, commits=6):
    path = str(folder / "store.lmdb")
    keyspace = LmdbKeyspace.open(path, LIMITS)
    fill(keyspace, commits=commits)
    keyspace.close()
    return path


def pages_in_use(path):
    with open(path, "rb") as file:
        data = file.read()

    def read(number):
        return data[number * PAGESIZE : (number + 1) * PAGESIZE]

    meta = max((read_meta(read(number)) for number in (0, 1)), key=lambda meta: meta.transaction)
    _, found = changed_pages({}, all_trees(meta, read), read)
    return sorted(found)


def flip(path, offset, bit=0):
    with open(path, "r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))


def reopen(path):
    LmdbKeyspace.open(path, LIMITS).close()


def test_one_flipped_bit_anywhere_in_use_keeps_the_store_from_being_opened(tmp_path):
    path = made_store(tmp_path)
    draw = random.Random(2)
    pages = pages_in_use(path)
    metas = [page * PAGESIZE + 16 + offset for page in (0, 1) for offset in range(0, 136, 3)]
    for offset in metas + [draw.choice(pages) * PAGESIZE + draw.randrange(PAGESIZE) for _ in range(300)]:
        bit = draw.randrange(8)
        flip(path, offset, bit)
        with pytest.raises(Corruption, match="is damaged"):
            reopen(path)
        flip(path, offset, bit)
    reopen(path)


def test_the_only_member_can_flip_a_bit_back(tmp_path):
    path = made_store(tmp_path)
    with open(path, "rb") as file:
        whole = file.read()
    draw = random.Random(4)
    pages = pages_in_use(path)
    for page in (0, 1, *draw.sample(pages, 100)):
        offset = page * PAGESIZE + (16 + draw.randrange(136) if page < 2 else draw.randrange(PAGESIZE))
        flip(path, offset, draw.randrange(8))
        page_sums.PageSums(path, flips_back=True).close()
        with open(path, "rb") as file:
            assert file.read() == whole
    for offset in (100, 2000):
        flip(path, pages[5] * PAGESIZE + offset)
    with pytest.raises(Corruption):
        page_sums.PageSums(path, flips_back=True)


@pytest.mark.parametrize("seed", range(3))
def test_the_pages_that_a_commit_changed_are_found_in_the_trees(tmp_path, seed):
    path, draw = str(tmp_path / "any.lmdb"), random.Random(seed)
    environment = lmdb.open(path, subdir=False, map_size=2**28, max_dbs=3)
    tables = [environment.open_db(name) for name in (b"a", b"b", b"c")]
    file = os.open(path, os.O_RDONLY)

    def read(number):
        return os.pread(file, PAGESIZE, number * PAGESIZE)

    def trees():
        newest = max((read_meta(read(number)) for number in (0, 1)), key=lambda meta: meta.transaction)
        assert newest.transaction == environment.info()["last_txnid"]
        return all_trees(newest, read)

    before, known = {}, {}
    for step in range(60):
        with environment.begin(write=True) as transaction:
            for _ in range(draw.choice((1, 10, 1000))):
                key, table = draw.choice(KEYS), draw.choice(tables)
                if draw.random() < (0.2, 0.2, 0.9)[step // 20]:  # trees grow, then shrink
                    transaction.delete(key, db=table)
                else:
                    transaction.put(key, draw.randbytes(draw.choice((5, 100, 100, 100, 3000, 9000))), db=table)
            if step % 25 == 24:
                transaction.drop(tables[2], delete=False)
        after = trees()
        gone, added = changed_pages(before, after, read)
        assert {number: known.pop(number) for number in gone} == {number: read(number) for number in gone}
        assert not added & known.keys()
        known |= {number: read(number) for number in added}
        before = after
        if step % 10 == 9:
            assert changed_pages({}, after, read)[1] == known.keys()
            assert all(read(number) == page for number, page in known.items())
    os.close(file)
    environment.close()


def test_damage_is_found_while_the_store_is_open(tmp_path):
    path = made_store(tmp_path)
    keyspace = LmdbKeyspace.open(path, LIMITS)

    def check_all():
        page = keyspace.check(0, 7)
        while page:
            page = keyspace.check(page, 7)

    check_all()
    fill(keyspace, seed=3)
    check_all()
    page = random.Random(1).choice(pages_in_use(path))
    flip(path, page * PAGESIZE + 100)
    with pytest.raises(Corruption, match=f"page {page} "):
        check_all()
    with pytest.raises(Corruption, match="is damaged"):
        keyspace.copy(str(tmp_path / "copy"))
    keyspace.close()


def test_a_commit_does_not_copy_damage_into_a_new_page(tmp_path):
    """It writes only one key, but the whole page gets another place."""
    path = str(tmp_path / "store.lmdb")
    keyspace = LmdbKeyspace.open(path, LIMITS)
    keyspace.commit([TableChange(HEAD, [(b"a", b"precious"), (b"b", b"1")])])
    with open(path, "rb") as file:
        offset = file.read().index(b"precious")
    flip(path, offset)
    with pytest.raises(Corruption, match="is damaged"):
        keyspace.commit([TableChange(HEAD, [(b"b", b"2")])])
    keyspace.close()
    with pytest.raises(Corruption, match="is damaged"):
        reopen(path)


@pytest.mark.parametrize("flip_bit", [damage.flip_bit_on_disk, damage.flip_bit])
def test_pages_changed_on_disk_are_verified_before_a_read_returns(tmp_path, flip_bit):
    path = tmp_path / "store.lmdb"
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    fill(keyspace, commits=12)
    right = {key: keyspace.get(HEAD, key) for key in KEYS}
    draw, outcomes = random.Random(5), []
    whole, used = path.read_bytes(), set(pages_in_use(path))
    reads = {
        "get": lambda key: keyspace.get(HEAD, key) == right[key],
        "window": lambda key: keyspace.window(HEAD, key, None, 5, 10**6).items == following(key, 5),
        "keys": lambda key: keyspace.keys(HEAD, key, None, 5)[0] == [item[0] for item in following(key, 5)],
        "is_empty": lambda key: keyspace.is_empty(HEAD, key, key + b"\0") == (right[key] is None),
        "floor": lambda key: keyspace.floor(HEAD, key) == preceding(key),
    }

    def following(key, count):
        return [(one, right[one]) for one in KEYS[KEYS.index(key) :] if right[one] is not None][:count]

    def preceding(key):
        return next(((one, right[one]) for one in KEYS[KEYS.index(key) :: -1] if right[one] is not None), None)

    for trial in range(120):
        # In the text of a key, of a leaf or of a branch: LMDB may end the process at other damage.
        key, (name, read) = draw.choice(KEYS), draw.choice([*reads.items()])
        places = [found.start() for found in re.finditer(key, whole) if found.start() // PAGESIZE in used]
        if not places:
            continue
        offset, bit = draw.choice(places) + draw.randrange(5), draw.randrange(8)
        flip_bit(path, offset, bit)
        keyspace.may_be_changed = True
        try:
            assert read(draw.choice((key, KEYS[max(0, KEYS.index(key) - 1)]))), f"{trial}: {name} of {key}"
            outcomes.append(name)
        except Corruption:
            outcomes.append("damaged")
        flip_bit(path, offset, bit)
    assert outcomes.count("damaged") > 30
    keyspace.commit([TableChange(HEAD, [(key, b"newer") for key in KEYS[::3]])])  # reads still see what was before
    for page in draw.sample(sorted(used), 200):
        flip_bit(path, page * PAGESIZE, 0)
        flip_bit(path, page * PAGESIZE, 0)
    assert all(read(key) for read in reads.values() for key in KEYS[::40])
    keyspace.renew()
    page = 0
    while page := keyspace.check(page, 64):
        pass
    place = next(
        found.start()
        for found in re.finditer(b"newer", path.read_bytes())
        if found.start() // PAGESIZE in pages_in_use(path)
    )
    flip_bit(path, place, 0)  # another one, after all pages were compared
    with pytest.raises(Corruption):
        keyspace.window(HEAD, b"", None, 10**6, 10**9)
    keyspace.close()


@needs_linux("O_DIRECT")
def test_damage_that_the_scrub_has_read_from_the_disk_is_no_answer(tmp_path, monkeypatch):
    """The page is in memory from then on, so no read notices by itself that it has come from the disk."""
    path = tmp_path / "store.lmdb"
    keyspace = LmdbKeyspace.open(str(path), LIMITS)
    keyspace.commit([TableChange(HEAD, [(b"a", b"precious")])])
    keyspace.renew()
    damage.flip_bit_on_disk(path, path.read_bytes().index(b"precious"), 0)
    monkeypatch.setattr(keyspace, "_notice_foreign_writes", lambda: None)  # a disk changes no time of modification
    keyspace.window(META, b"", None, 1, 100)  # forget the page faults so far
    compare = page_sums.PageSums.damaged_page

    def check_answers():
        with pytest.raises(Corruption):
            keyspace.get(HEAD, b"a")
        with pytest.raises(Corruption):
            keyspace.window(HEAD, b"", None, 1, 100)

    def compare_then_answer(*arguments):
        page = compare(*arguments)
        check_answers()
        return page

    monkeypatch.setattr(page_sums.PageSums, "damaged_page", compare_then_answer)
    with pytest.raises(Corruption):
        keyspace.check(0, 64)
    check_answers()
    keyspace.close()


def test_a_crash_between_a_commit_and_its_checksums(tmp_path):
    path = made_store(tmp_path)
    shutil.copy(path + SUMS_SUFFIX, tmp_path / "older")
    keyspace = LmdbKeyspace.open(path, LIMITS)
    old_pages = set(pages_in_use(path))
    fill(keyspace, seed=4, commits=1)
    keyspace.close()
    with open(path, "rb") as file:
        whole = file.read()
    with open(path + SUMS_SUFFIX, "rb") as file:
        sums = file.read()
    for saved in ((tmp_path / "older").read_bytes(), sums[:-5]):
        for page in (None, min(old_pages & set(pages_in_use(path)))):
            with open(path, "wb") as file:
                file.write(whole)
            with open(path + SUMS_SUFFIX, "wb") as file:
                file.write(saved)
            if page is None:
                reopen(path)
                reopen(path)  # now with the checksums of the last commit, too
            else:
                flip(path, page * PAGESIZE + 50)
                with pytest.raises(Corruption):
                    reopen(path)


def test_small_values_are_found_as_lmdb_finds_them(tmp_path):
    keyspace = LmdbKeyspace.open(made_store(tmp_path), LIMITS)
    data = (tmp_path / "store.lmdb").read_bytes()

    def read(number):
        return data[number * PAGESIZE : (number + 1) * PAGESIZE]

    meta = max((read_meta(read(number)) for number in (0, 1)), key=lambda meta: meta.transaction)
    tree = all_trees(meta, read)[TABLE_NAMES[HEAD]]
    for key in (b"0", *KEYS, b"z"):
        value = keyspace.get(HEAD, key)
        assert find_small_value(tree, key, read) == (value if value and len(value) < PAGESIZE // 2 else None)
    keyspace.close()


@pytest.mark.parametrize("commits", [1, 2, 5])
def test_a_version_without_checksums_can_use_the_store_meanwhile(tmp_path, commits):
    path = made_store(tmp_path)
    with lmdb.open(path, subdir=False, map_size=2**28, max_dbs=6) as environment:
        head = environment.open_db(TABLE_NAMES[HEAD], create=False)
        for number in range(commits):
            with environment.begin(write=True) as transaction:
                transaction.put(b"other", b"%d" % number, db=head)
    keyspace = LmdbKeyspace.open(path, LIMITS)
    assert keyspace.get(HEAD, b"other") == b"%d" % (commits - 1)
    keyspace.close()
    flip(path, pages_in_use(path)[-1] * PAGESIZE + 50)
    with pytest.raises(Corruption):
        reopen(path)


def test_lost_or_damaged_checksums_are_made_again(tmp_path):
    path = made_store(tmp_path)
    os.unlink(path + SUMS_SUFFIX)
    reopen(path)
    flip(path + SUMS_SUFFIX, 100)
    reopen(path)
    flip(path, pages_in_use(path)[0] * PAGESIZE + 50)
    with pytest.raises(Corruption):
        reopen(path)


@pytest.mark.parametrize("offsets", [{SUMS_SUFFIX: [0]}, {"": [146, PAGESIZE + 146]}], ids=["checksums", "meta pages"])
def test_a_store_that_cannot_be_checked_is_opened_with_one_warning(tmp_path, caplog, offsets):
    path = made_store(tmp_path)
    for suffix, places in offsets.items():
        for offset in places:
            flip(path + suffix, offset)
    reopen(path)
    reopen(path)
    (warning,) = (record for record in caplog.records if record.levelname == "WARNING")
    assert "cannot be checked" in warning.getMessage()


@pytest.mark.parametrize("offset", [42, 141, 87], ids=["page size", "last page", "root of the free pages"])
def test_an_impossible_number_in_a_meta_page_is_reported_also_without_checksums(tmp_path, offset):
    """Before LMDB sees it: py-lmdb 1.4 ends the process at a wrong page size."""
    path = made_store(tmp_path)
    page_sums.remove_sums(path)
    for start in (0, PAGESIZE):
        flip(path, start + offset)
    for _ in range(2):
        with pytest.raises(Corruption):
            page_sums.PageSums(path)


def test_a_store_that_is_refused_or_made_again_is_not_called_unchecked(tmp_path, caplog):
    path = made_store(tmp_path)
    with open(path, "r+b") as file:
        file.write(bytes(2 * PAGESIZE))
    with pytest.raises(Corruption):
        reopen(path)
    os.truncate(path, 0)
    reopen(path)
    assert "cannot be checked" not in caplog.text


def test_the_file_with_the_checksums_stays_small(tmp_path, monkeypatch):
    monkeypatch.setattr(page_sums, "REWRITTEN_FROM_BYTES", 8192)
    path = str(tmp_path / "store.lmdb")
    keyspace = LmdbKeyspace.open(path, LIMITS)
    sizes = []
    for number in range(100):
        keyspace.commit([TableChange(HEAD, [(KEYS[number], b"value")])])
        sizes.append(os.path.getsize(path + SUMS_SUFFIX))
    keyspace.close()
    assert 8192 < max(sizes) < 2 * 8192
    assert min(sizes[50:]) < 2048
    reopen(path)


def test_a_missing_table_is_damage(tmp_path):
    path = made_store(tmp_path)
    with lmdb.open(path, subdir=False, map_size=2**28, max_dbs=6) as environment:
        head = environment.open_db(TABLE_NAMES[HEAD], create=False)
        for _ in range(3):
            with environment.begin(write=True) as transaction:
                transaction.put(b"x", b"1", db=head)
        with environment.begin(write=True) as transaction:
            transaction.drop(head)
    with pytest.raises(Corruption, match="is damaged"):
        reopen(path)


@pytest.mark.parametrize("table", [HEAD, META])
def test_damage_that_a_commit_has_copied_does_not_outlive_the_repair(tmp_path, table):
    """The bit is flipped back in the page that was replaced. Its copy must not get a good checksum."""
    path = str(tmp_path / "store.lmdb")
    keyspace = LmdbKeyspace.open(path, LIMITS)
    keyspace.commit([TableChange(table, [(b"changed", b"old"), (b"unchanged", b"this is right")])])
    with open(path, "rb") as file:
        flip(path, file.read().index(b"this is right"))
    with pytest.raises(Corruption):
        keyspace.commit([TableChange(table, [(b"changed", b"new")])])
    keyspace.close()
    sums = page_sums.PageSums(path, flips_back=True)
    sums.close()
    assert sums.repaired_pages == 1
    for value in (b"old", b"newer"):  # the log still has what the lost commit had
        keyspace = LmdbKeyspace.open(path, LIMITS)
        assert [keyspace.get(table, key) for key in (b"changed", b"unchanged")] == [value, b"this is right"]
        keyspace.commit([TableChange(table, [(b"changed", b"newer")])])
        keyspace.close()


LARGE_VALUE = random.Random(1).randbytes(1536 * 1024)


@pytest.fixture
def with_large_value(tmp_path):
    keyspace = LmdbKeyspace.open(str(tmp_path / "store.lmdb"), LIMITS)
    keyspace.commit([TableChange(HEAD, [(b"large", LARGE_VALUE)])])
    keyspace.renew()
    os.utime(keyspace.path, ns=(0, 0))  # This looks like a write of another program, so reads verify their pages.
    keyspace.may_be_changed = True
    yield keyspace
    keyspace.close()


USES_OF_A_LARGE_VALUE = pytest.mark.parametrize(
    "use",
    [lambda one: one.get(HEAD, b"large"), lambda one: one.commit([TableChange(HEAD, deletes=[b"large"])])],
    ids=["read", "delete"],
)


@USES_OF_A_LARGE_VALUE
def test_a_large_value_is_verified_with_few_system_calls(with_large_value, monkeypatch, use):
    """Each call waits for the GIL afterwards, and a page fault in the memory map would hold the GIL."""
    sizes, pread = [], os.pread
    monkeypatch.setattr(os, "pread", lambda file, size, offset: sizes.append(size) or pread(file, size, offset))
    use(with_large_value)
    assert len(sizes) <= 16
    assert sum(sizes) >= 0.9 * len(LARGE_VALUE)


@USES_OF_A_LARGE_VALUE
@pytest.mark.parametrize("page", [0, 255, 256, 384])
def test_damage_is_found_in_each_part_of_a_large_value(with_large_value, use, page):
    with open(with_large_value.path, "rb") as file:
        start = file.read().index(LARGE_VALUE)
    flip(with_large_value.path, start + min(page * PAGESIZE, len(LARGE_VALUE) - 1))
    with pytest.raises(Corruption):
        use(with_large_value)


@needs_linux("/proc and /dev/full")
@pytest.mark.parametrize("commits", [0, 1, 2])
def test_a_failed_write_of_the_meta_page_is_no_damage(tmp_path, commits):
    path = made_store(tmp_path.resolve(), commits)
    with closing(LmdbKeyspace.open(path, LIMITS)) as keyspace, open("/dev/full", "wb") as full:
        keyspace.commit([TableChange(HEAD, [(b"key", b"kept")])])
        files = [int(name) for name in os.listdir("/proc/self/fd") if os.path.realpath(f"/proc/self/fd/{name}") == path]
        (for_meta_pages,) = [file for file in files if fcntl.fcntl(file, fcntl.F_GETFL) & os.O_DSYNC]
        os.dup2(full.fileno(), for_meta_pages)
        with pytest.raises(DiskFailure, match=r"meta page.*No space left"):
            keyspace.commit([TableChange(HEAD, [(b"key", b"lost")])])
        keyspace.check(0, 1000)
    with closing(LmdbKeyspace.open(path, LIMITS)) as keyspace:
        assert not keyspace.was_unchecked
        assert keyspace.get(HEAD, b"key") == b"kept"
        keyspace.commit([TableChange(HEAD, [(b"key", b"later")])])
    reopen(path)
