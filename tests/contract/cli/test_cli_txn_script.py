"""The scripts of `raftkv txn`: what each one does to the keys, and refusals with their position."""

import pytest

from tests.contract.messages import mentions

FULL = """# a comment is no line
mod("job/1") = "{revision}"
value(job/state) != "not done"
version("k")>0
  create ( "a)b" )  <  9
lease(k) = 0

put state "running now"
del job/ --prefix
del a b
get k

get state
"""


@pytest.fixture
def txn(cli, recording_cluster):
    return lambda script: cli("txn", stdin=script.encode())


def stored(kv):
    return {each.key: each.value for each in kv.range(prefix="").kvs}


def test_a_full_script(txn, recording_cluster):
    for key in ("a)b", "b", "k", "job/state"):
        recording_cluster.kv.put(key, "v")
    script = FULL.format(revision=recording_cluster.kv.put("job/1", "v").revision)
    assert txn(script) == (0, b"SUCCESS\nOK\n2\n1\nk\nv\n", "")
    assert stored(recording_cluster.kv) == {b"b": b"v", b"k": b"v", b"state": b"running now"}
    assert txn(script) == (0, b"FAILURE\nstate\nrunning now\n", "")


@pytest.mark.parametrize(
    ("target", "field"),
    [
        *(("version", "version"), ("ver", "version"), ("lease", "lease")),
        *(("create", "create_revision"), ("c", "create_revision"), ("mod", "mod_revision"), ("m", "mod_revision")),
    ],
)
def test_each_operator_compares_the_named_field(txn, recording_cluster, target, field):
    lease = recording_cluster.kv.lease_grant(600).id
    for key in ("other", "other", "a)b", "a)b"):  # The fields then differ from each other.
        recording_cluster.kv.put(key, "v", lease=lease)
    actual = getattr(recording_cluster.kv.get_kv("a)b"), field)
    for operator, codes in {"=": [1, 0, 1], "!=": [0, 1, 0], ">": [0, 1, 1], "<": [1, 1, 0]}.items():
        assert [txn(f' {target} ( "a)b" ){operator}{actual + step}').code for step in (-1, 0, 1)] == codes, operator


def test_parts_may_be_empty(txn, recording_cluster):
    assert txn("version(k) = 0\n") == (0, b"SUCCESS\n", "")
    assert txn("\nput k v\n\n\n") == (0, b"SUCCESS\nOK\n", "")
    assert txn("version(k) = 0\n\n# nothing\n\nput k w\n") == (0, b"FAILURE\nOK\n", "")
    assert stored(recording_cluster.kv) == {b"k": b"w"}


@pytest.mark.parametrize(
    ("words", "key", "value"),
    [
        ('job/"my run" v', b"job/my run", b"v"),
        (r"""'a "b"\n'c"\td" v""", rb'a "b"\nc' + b"\td", b"v"),
        ("""k '{"a": [1, "x"]}'""", b"k", b'{"a": [1, "x"]}'),
        (r"C:\dir {a}", rb"C:\dir", b"{a}"),
        ("\"“kept”\" 'it’s'", "“kept”".encode(), "it’s".encode()),
        ('"k" ""', b"k", b""),
        (r'"a\x00\xff\"\\" "\n\t\r\0"', b'a\x00\xff"\\', b"\n\t\r\0"),
    ],
)
def test_words_are_quoted_as_in_a_shell(txn, recording_cluster, words, key, value):
    assert txn(f"\nput {words}").code == 0
    assert stored(recording_cluster.kv) == {key: value}


def test_comparisons_and_ranges_have_quoted_words(txn, recording_cluster):
    for key in ("a", "a b", "a bc", "z"):
        recording_cluster.kv.put(key, "cd e")
    assert txn("val('a b') != c'd e'")[:2] == (1, b"FAILURE\n")
    assert txn("val('a b') = c'd e'\n\ndel a\" b\"").stdout == b"SUCCESS\n1\n"
    assert txn("\ndel 'a b' --from-key").stdout == b"SUCCESS\n2\n"
    assert [*stored(recording_cluster.kv)] == [b"a"]


@pytest.mark.parametrize(
    ("script", "facts"),
    [
        ("", ["empty"]),
        ("\n\n\n", ["empty"]),
        ("modd(k) = 1", ["line 1", "column 1", "comparison"]),
        ("put k v", ["line 1", "column 1", "comparison"]),
        ("mod(k = 1", ["line 1", "column 7", ")"]),
        ("mod(k) ~ 1", ["line 1", "column 8", "operator"]),
        ("mod(k) == 1", ["line 1", "column 8", "operator"]),
        ("mod(k) >= 1", ["line 1", "column 8", "operator"]),
        ("mod(k) = x", ["line 1", "column 10", "whole number"]),
        ("value(k) =", ["line 1", "column 11", "missing"]),
        ("mod(k) = -1", ["line 1", "column 10", "out of range"]),
        ("mod(k) = 99999999999999999999", ["out of range"]),
        ("mod() = 1", ["line 1", "column 5", "empty"]),
        ("value(k) = a b", ["line 1", "column 14", "unexpected"]),
        ('value(k) = "a', ["line 1", "column 12", "closing"]),
        ("value(k) = “a”", ["line 1", "column 12", "typographic"]),
        ("value(«k») = a", ["line 1", "column 7", "typographic"]),
        ("mod(k) = 1\n\n  put k", ["line 3", "column 3", "put"]),
        ("\nput k v w", ["line 2", "column 1", "put"]),
        ("\nput k don't", ["line 2", "column 10", "closing"]),
        ("\nput k it’s", ["line 2", "column 9", "typographic"]),
        ('\nput k {"a":1}', ["line 2", "column 7", "JSON"]),
        ("\nput my\\ key v", ["line 2", "column 7", "backslash"]),
        ("\ndel my\xa0key", ["line 2", "column 7", "U+00A0"]),
        ("\nfetch k", ["line 2", "column 1", "unknown"]),
        ("\nmod(k) = 1", ["line 2", "column 1", "first part"]),
        ("\nget", ["line 2", "column 1", "get"]),
        ("\ndel a b --prefix", ["line 2", "column 1", "del"]),
        ("\ndel b a", ["line 2", "column 7", "range end"]),
        ("\ndel a --limit", ["line 2", "column 7", "--prefix"]),
        ('\nget ""', ["line 2", "column 5", "empty"]),
        ('\nput k "\\q"', ["line 2", "column 8", "\\q"]),
        ('\nput k "\\xg0"', ["line 2", "column 8", "\\x"]),
        ("mod(k) = 1\n\n\nput k v", ["line 4", "column 1", "empty lines"]),
        ("\n\nput k v", ["line 3", "column 1", "empty lines"]),
        ("\n# nothing\n\nput k v", ["line 4", "column 1", "never"]),
        ("mod(k) = 1\n\nget a\n\nget b\n\nput k v", ["line 7", "column 1", "fourth"]),
    ],
)
def test_a_wrong_or_ambiguous_script_is_refused_with_the_position(txn, recording_cluster, script, facts):
    code, stdout, stderr = txn(script)
    assert (code, stdout, recording_cluster.asked) == (1, b"", [])
    assert mentions(stderr, *facts)
