"""The text form of transactions: parsing, and errors with line numbers."""

import pytest

from raftkv_cli.parsing.txn_script import Comparison, Operation, ScriptError, parse_script

FULL = """
# a comment is no line
mod("job/1") = "7"
value(job/state) != "not done"
version("k")>0
  create ( "a)b" )  <  9
lease(k) = 0

put job/state "running now"
del job/ --prefix
del a b
get k

get job/state
"""


def test_a_full_script():
    script = parse_script(FULL.lstrip())
    assert script.comparisons == (
        Comparison("mod", b"job/1", "=", 7),
        Comparison("value", b"job/state", "!=", b"not done"),
        Comparison("version", b"k", ">", 0),
        Comparison("create", b"a)b", "<", 9),
        Comparison("lease", b"k", "=", 0),
    )
    assert script.success == (
        Operation("put", b"job/state", b"running now"),
        Operation("del", b"job/", prefix=True),
        Operation("del", b"a", range_end=b"b"),
        Operation("get", b"k"),
    )
    assert script.failure == (Operation("get", b"job/state"),)


def test_parts_may_be_empty():
    put, compare = (Operation("put", b"k", b"v"),), (Comparison("version", b"k", "=", 0),)
    assert parse_script("version(k) = 0\n").comparisons == compare
    assert parse_script("\nput k v\n\n\n") == ((), put, ())
    assert parse_script("version(k) = 0\n\n# nothing\n\nput k v\n") == (compare, (), put)


def test_words_are_quoted_as_in_a_shell():
    script = parse_script(
        r"""
del job/"my run"
del 'a "b"\n'c"\td" --from-key
put k '{"a": [1, "x"]}'
put C:\dir {a}
put "“kept”" 'it’s'
put "k" ""
"""
    )
    assert script.success == (
        Operation("del", b"job/my run"),
        Operation("del", rb'a "b"\nc' + b"\td", range_end=b"\0"),
        Operation("put", b"k", b'{"a": [1, "x"]}'),
        Operation("put", rb"C:\dir", b"{a}"),
        Operation("put", "“kept”".encode(), "it’s".encode()),
        Operation("put", b"k", b""),
    )
    (compared,) = parse_script("val('a b') != c'd e'").comparisons
    assert compared == Comparison("value", b"a b", "!=", b"cd e")


def test_escapes():
    script = parse_script("\n" + r'put "a\x00\xff\"\\" "\n\t\r\0"')
    assert script.success == (Operation("put", b'a\x00\xff"\\', b"\n\t\r\0"),)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "the transaction is empty"),
        ("\n\n\n", "the transaction is empty"),
        ("modd(k) = 1", "line 1, column 1: a comparison looks like"),
        ("put k v", "line 1, column 1: a comparison looks like"),
        ("mod(k = 1", "line 1, column 7: the key of a comparison ends with )"),
        ("mod(k) ~ 1", "line 1, column 8: the operator must be one of = != > <"),
        ("mod(k) == 1", "line 1, column 8: the operator must be one of = != > <"),
        ("mod(k) >= 1", "line 1, column 8: the operator must be one of = != > <"),
        ("mod(k) = x", "line 1, column 10: mod needs a whole number"),
        ("value(k) =", "line 1, column 11: the value to compare with is missing"),
        ("mod(k) = -1", "line 1, column 10: -1 is out of range for mod"),
        ("mod(k) = 99999999999999999999", "is out of range for mod"),
        ("mod() = 1", "line 1, column 5: the key is empty"),
        ("value(k) = a b", "line 1, column 14: text after the value is unexpected"),
        ('value(k) = "a', "line 1, column 12: a closing quote is missing"),
        ("value(k) = “a”", "line 1, column 12: “ is a typographic quote"),
        ("value(«k») = a", "line 1, column 7: « is a typographic quote"),
        ("mod(k) = 1\n\n  put k", "line 3, column 3: put takes a key and a value"),
        ("\nput k v w", "line 2, column 1: put takes a key and a value"),
        ("\nput k don't", "line 2, column 10: a closing quote is missing"),
        ("\nput k it’s", "line 2, column 9: ’ is a typographic quote"),
        ('\nput k {"a":1}', "line 2, column 7: it looks like JSON"),
        ("\nput my\\ key v", "line 2, column 7: a backslash escapes only in double quotes"),
        ("\ndel my\u00a0key", "line 2, column 7: the character U+00A0 is not visible"),
        ("\nfetch k", "line 2, column 1: unknown operation; the operations are"),
        ("\nmod(k) = 1", "line 2, column 1: comparisons belong to the first part"),
        ("\nget", "line 2, column 1: get takes a key"),
        ("\ndel a b --prefix", "line 2, column 1: del takes a key"),
        ("\ndel b a", "line 2, column 7: the range end must come after the key"),
        ("\ndel a --limit", "line 2, column 7: the options here are"),
        ('\nget ""', "line 2, column 5: the key is empty"),
        ('\nput k "\\q"', r"line 2, column 8: \q is not an escape"),
        ('\nput k "\\xg0"', r"line 2, column 8: \x is not an escape"),
        ("mod(k) = 1\n\n\nput k v", "line 4, column 1: 2 empty lines come before it"),
        ("\n\nput k v", "line 3, column 1: 2 empty lines come before it"),
        ("\n# nothing\n\nput k v", "line 4, column 1: it would never run"),
        ("mod(k) = 1\n\nget a\n\nget b\n\nput k v", "line 7, column 1: a fourth part"),
    ],
)
def test_a_wrong_or_ambiguous_script_is_refused_with_the_position(text, complaint):
    with pytest.raises(ScriptError) as raised:
        parse_script(text)
    assert complaint in str(raised.value)
