"""`raftkv export` and `raftkv import` on a cluster in memory."""

import gzip
import json
from itertools import count

import pytest

import raftkv
from raftkv.common.limits import MIB
from raftkv.common.text_files import decode_chunks
from raftkv.errors import NoSpace, OutcomeUnknown, Unreachable
from raftkv.wire.commands import TXN
from raftkv_cli import progress
from raftkv_cli.input import split_lines
from tests.support.cases import first_quick
from tests.support.recording_cluster import Cluster

ODD = {
    b"\0": b"",
    b"\xff\xff": b"\xff\x00",
    b"k" * 16384: b"the longest key",
    "Zoë/日本".encode(): "\x1b[2J\x7f\x9b\u202e\u2028\ufeff\r\n\0 😀".encode(),
    b"quote": b'"}\n',
}
GOOD = b'{"key": "a", "value": "1"}\n'


def lines(keys, value="v"):
    return b"".join(json.dumps({"key": f"k/{number:04}", "value": value}).encode() + b"\n" for number in range(keys))


def stored(cluster):
    return {kv.key: kv.value for kv in cluster.kv.get_prefix("")}


def before_each_request(cluster, monkeypatch, hook):
    """Calls `hook` with the command."""
    cluster.kv.get("a")
    submit = cluster.kv._submit

    def hooked(command, *rest):
        hook(command)
        return submit(command, *rest)

    monkeypatch.setattr(cluster.kv, "_submit", hooked)


def fail_request(cluster, monkeypatch, number, error):
    numbers = count()

    def hook(_):
        if next(numbers) == number:
            raise error

    before_each_request(cluster, monkeypatch, hook)


def test_any_bytes_come_back_and_none_controls_a_terminal(cli, recording_cluster):
    for key, value in ODD.items():
        recording_cluster.kv.put(key, value)
    code, exported, errors = cli("export")
    assert (code, errors) == (0, "")
    assert all(line.isprintable() for line in exported.decode().split("\n"))
    assert "Zoë/日本" in exported.decode()
    assert exported.endswith(b'{"key_b64": "//8=", "value_b64": "/wA="}\n')
    recording_cluster.kv.delete_range(b"\0", b"\0")
    assert cli("import", stdin=exported) == (0, b"5 created, 0 changed, 0 unchanged, 0 skipped\n", "")
    assert stored(recording_cluster) == ODD
    assert cli("export").stdout == exported


def test_an_export_has_one_revision_while_others_write(cli, recording_cluster):
    cli("import", stdin=lines(200))
    revision = recording_cluster.kv.put("other", "").revision

    def read(*arguments):
        answer = recording_cluster.kv._read(*arguments)
        recording_cluster.kv.put("k/0199", "later")
        return answer

    recording_cluster.instead["_read"] = read
    assert cli("export", "k/").stdout == lines(200)
    assert cli("export", "k/", "--rev", str(revision)).stdout == lines(200)


def test_pages_continue_after_the_longest_key(cli, recording_cluster):
    for number in range(20):
        recording_cluster.kv.put(f"{number:02}".ljust(16384, "k"), "")
    assert len(cli("export").stdout.splitlines()) == 20


@pytest.mark.slow
def test_values_that_exceed_one_answer(cli, recording_cluster):
    large = lines(6, "x" * MIB)
    assert cli("import", stdin=large).code == 0
    assert cli("export").stdout == large
    assert cli("import", "-o", "json", stdin=lines(6)).document["changed"] == 6


def test_an_empty_export_and_import_say_so(cli, recording_cluster):
    assert cli("export", "none/") == (0, b"", "raftkv export: 0 keys at revision 1\n")
    assert "has no keys" in cli("import").stderr


@pytest.mark.parametrize("number", range(3))
@pytest.mark.parametrize(("error", "code"), [(Unreachable(), 4), (KeyboardInterrupt(), 130)])
def test_a_failed_export_cannot_be_imported(cli, recording_cluster, monkeypatch, number, error, code):
    cli("import", stdin=lines(100))
    fail_request(recording_cluster, monkeypatch, number, error)
    failed = cli("export")
    assert failed.code == code
    with pytest.raises(json.JSONDecodeError):
        json.loads(failed.stdout.splitlines()[-1])
    assert cli("import", stdin=failed.stdout).code == 1


def test_a_file_is_replaced_only_by_a_complete_export(cli, recording_cluster, tmp_path):
    file = tmp_path / "keys.jsonl"
    file.touch(0o600)
    cli("import", stdin=lines(100))
    document = cli("export", "--file", str(file), "-o", "json").document
    assert document == {"file": str(file), "revision": 2, "keys": 100, "leased": 0}

    def read(*arguments):
        answer = recording_cluster.kv._read(*arguments)
        recording_cluster.kv.compact(recording_cluster.kv.put("k/0000", "later").revision)
        return answer

    recording_cluster.instead["_read"] = read
    failed = cli("export", "--file", str(file))
    assert failed.code == 1 and "revision 2 was compacted" in failed.stderr
    assert ([*tmp_path.iterdir()], file.read_bytes(), file.stat().st_mode & 0o777) == ([file], lines(100), 0o600)
    assert cli("export", "--file", str(tmp_path)).code == 2


def test_a_dry_run_lists_what_the_import_then_does(cli, recording_cluster):
    recording_cluster.kv.put("a", "1")
    revision = recording_cluster.kv.put("b", "old").revision
    text = GOOD + b'{"key": "b", "value": "new"}\n\n{"key": "c\\u001b", "value": ""}\n' + GOOD
    summary = b"1 created, 1 changed, 1 unchanged, 0 skipped\n"
    assert cli("import", "--dry-run", stdin=text).stdout == b"change b\ncreate c\\x1b\ndry run: " + summary
    assert cli("import", "--dry-run", "-o", "json", stdin=text).document["keys"] == [
        {"action": "change", "line": 2, "key": "b"},
        {"action": "create", "line": 4, "key": "c\x1b"},
    ]
    assert recording_cluster.kv.range("a").revision == revision
    assert cli("import", stdin=text).stdout == summary
    assert [(kv.value, kv.version) for kv in recording_cluster.kv.get_prefix("")] == [(b"1", 1), (b"new", 2), (b"", 1)]


BAD = {
    "not JSON": b"a=1",
    "cut off": b'{"key": "b", "value": "1',
    "has failed": b'{"key": "b", "value": "1 INCOMPLETE EXPORT',
    "JSON list": b'[{"key": "b", "value": "1"}]',
    "must be an object": b'{"key": ' * 100_000,
    "unknown field 'vaule'": b'{"key": "b", "vaule": "1"}',
    "value is missing": b'{"key": "b"}',
    "key is empty": b'{"key": "", "value": "1"}',
    "must be a string": b'{"key": "b", "value": 1}',
    "exclude each other": b'{"key": "b", "value": "", "value_b64": ""}',
    "given twice": b'{"key": "b", "key": "c", "value": ""}',
    "not base64": b'{"key": "b", "value_b64": "a!=="}',
    "surrogate": b'{"key": "b", "value": "\\ud800"}',
    "not UTF-8 (byte 0xe9)": b'{"key": "b", "value": "\xe9"}',
    "NUL byte": GOOD.decode().encode("utf-16-le"),
    "etcdctl": b'{"key":"Yg==","create_revision":2,"mod_revision":2,"version":1,"value":"MQ=="}',
    "line 1 has the same key": b'{"key": "k/0000", "value": "other"}',
    "key_too_large": b'{"key": "%b", "value": ""}' % (b"k" * 16385),
    "value_too_large": b'{"key": "b", "value": "%b"}' % (b"v" * (2 * MIB)),
}


@pytest.mark.parametrize("cause", BAD)
def test_a_bad_line_is_named_and_nothing_is_changed(cli, recording_cluster, cause):
    code, printed, errors = cli("import", stdin=lines(150) + BAD[cause] + b"\n" + GOOD)
    assert (code, printed, stored(recording_cluster)) == (1, b"", {})
    assert "standard input: line 151" in errors and cause in errors and errors.endswith("nothing was changed\n")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_files_as_editors_save_them(cli, recording_cluster, tmp_path, encoding, end):
    texts = ['{"key": "a", "value": "é\u2028😀"}', " ", '{"value":"2","key":"b"} ']
    data = (("\ufeff" if "16" in encoding else "") + end.join(texts)).encode(encoding)
    (tmp_path / "keys").write_bytes(data)
    assert cli("import", str(tmp_path / "keys")).code == 0
    assert stored(recording_cluster) == {b"a": "é\u2028😀".encode(), b"b": b"2"}
    chunks = (data[start : start + 3] for start in range(0, len(data), 3))
    assert [*split_lines(decode_chunks(chunks), 100)] == texts


def test_files_that_were_joined_keep_their_keys(cli, recording_cluster):
    parts = [f'{{"key": "{key}", "value": "1"}}\r\n'.encode("utf-8-sig") for key in "ab"]
    assert cli("import", stdin=b"".join(parts)).code == 0
    assert stored(recording_cluster) == {b"a": b"1", b"b": b"1"}


@pytest.mark.parametrize("data", [gzip.compress(GOOD), GOOD.decode().encode("utf-32"), b"\xff\xfe{\0\0\xd8}\0"])
def test_a_file_that_cannot_be_decoded_is_named(cli, recording_cluster, tmp_path, data):
    (tmp_path / "keys").write_bytes(data)
    code, _, errors = cli("import", str(tmp_path / "keys"))
    assert (code, stored(recording_cluster)) == (1, {})
    assert f"{tmp_path}/keys: line 1 " in errors and "save it as UTF-8" in errors


def test_a_line_without_an_end_is_not_read_for_ever():
    with pytest.raises(ValueError, match="line 1 has more than 100 characters"):
        next(split_lines(iter(lambda: "xx", ""), 100))


def test_the_json_of_get_is_accepted(cli, recording_cluster):
    recording_cluster.kv.put("a", "1")
    code, printed, errors = cli("import", stdin=cli("get", "a", "-o", "json").stdout)
    assert (code, printed) == (0, b"0 created, 0 changed, 1 unchanged, 0 skipped\n")
    assert "revisions and versions in the file are not imported" in errors


def test_the_copy_of_a_lock_does_not_block_it_for_ever(cli, recording_cluster):
    recording_cluster.kv.put("a", "1")
    with recording_cluster.kv.lock("merge"):
        exported = cli("export").stdout
    _, printed, errors = cli("import", stdin=exported)
    assert printed.endswith(b"1 skipped\n") and "skipped 1 key with a lease (the first is merge/" in errors
    assert stored(recording_cluster) == {b"a": b"1"}
    recording_cluster.kv.delete("a")
    assert cli("import", "--lease-ttl", "1m", stdin=exported).stdout.startswith(b"2 created")
    assert b"2 unchanged" in cli("import", "--lease-ttl", "1m", stdin=exported).stdout
    recording_cluster.advance(61)
    assert stored(recording_cluster) == {b"a": b"1"}


def test_an_existing_key_neither_gains_nor_loses_a_lease(cli, recording_cluster):
    recording_cluster.kv.put("a", "1", lease=recording_cluster.kv.lease_grant(60).id)
    recording_cluster.kv.put("b", "1")
    before = recording_cluster.kv.get_prefix("")
    refused = cli("import", stdin=lines(1) + GOOD)
    assert refused.code == 1 and "line 2: a has a lease in the cluster" in refused.stderr
    leased = b'{"key": "a", "value": "2", "lease_id": "7"}\n{"key": "b", "value": "1", "lease_id": "7"}'
    assert "skipped 2 keys" in cli("import", "--lease-ttl", "5", stdin=leased).stderr
    assert recording_cluster.kv.get_prefix("") == before


def test_internal_keys_are_left_out_with_a_message(cli, recording_cluster):
    recording_cluster.kv.put("raftkv-sessions/1/1", "")
    recording_cluster.kv.put("raftkv-sessions-of-mine", "")
    _, exported, errors = cli("export")
    assert exported == b'{"key": "raftkv-sessions-of-mine", "value": ""}\n' and "left out 1 key" in errors
    _, printed, errors = cli("import", stdin=b'{"key": "raftkv.pools/g/1", "value": ""}')
    assert printed == b"0 created, 0 changed, 0 unchanged, 1 skipped\n" and "left out 1 key" in errors


@pytest.mark.parametrize("number", range(6))  # two batches are read and tried, and then written
@pytest.mark.parametrize("kind", first_quick([Unreachable, NoSpace, KeyboardInterrupt]))
def test_an_import_that_is_stopped_says_how_far_it_came_and_can_be_repeated(
    cli, recording_cluster, monkeypatch, number, kind
):
    fail_request(recording_cluster, monkeypatch, number, kind())
    code, _, errors = cli("import", stdin=lines(150))
    written = len(stored(recording_cluster))
    assert code == {Unreachable: 1 if written else 4, NoSpace: 1, KeyboardInterrupt: 130}[kind]
    said = {4: "0 of 150 keys are written;", 5: "128 of 150 keys are written, up to line 128;"}
    assert said.get(number, "nothing was changed") in errors
    assert written == (128 if number == 5 else 0)
    assert cli("import", "-o", "json", stdin=lines(150)).document["created"] == 150 - written
    assert cli("export").stdout == lines(150)


@pytest.mark.parametrize(("lost", "code"), [(2, 0), (3, 5)])
def test_a_write_without_an_answer_is_repeated(cli, recording_cluster, monkeypatch, lost, code):
    numbers = count()

    def hook(command):
        if command[0] == TXN and not command[2] and next(numbers) < lost:
            raise OutcomeUnknown()

    before_each_request(recording_cluster, monkeypatch, hook)
    assert cli("import", stdin=GOOD).code == code


def test_batches_shrink_to_the_limits_of_the_cluster(cli, monkeypatch):
    cluster = Cluster(txn_operations_max=10, value_bytes_max=1000, request_bytes_max=2000)
    monkeypatch.setattr(raftkv, "Client", cluster.open)
    assert cli("import", stdin=lines(150, "v" * 500)).code == 0
    assert cli("export").stdout == lines(150, "v" * 500)


def test_progress_on_a_terminal(cli, recording_cluster, monkeypatch):
    monkeypatch.setattr(progress, "is_terminal", lambda: True)
    monkeypatch.setattr(progress, "PROGRESS_SECONDS", 0)
    errors = cli("import", stdin=lines(150)).stderr
    assert all(text in errors for text in ("reading: line 1", "comparing: 128 of 150", "writing: 128 of 150"))
    assert "exporting: 150 keys" in cli("export").stderr
