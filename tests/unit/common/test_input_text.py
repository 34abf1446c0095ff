"""Text as people, editors and shells leave it is read as the clean text, or refused with the cause."""

import pytest

from raftkv.common.input_text import clean_value, decode_text, without_login

CLEAN = "größe = 1\nname = 'a'\n"


@pytest.mark.parametrize(
    "data",
    [
        CLEAN.encode(),
        b"\xef\xbb\xbf" + CLEAN.encode(),
        CLEAN.replace("\n", "\r\n").encode("utf-8-sig"),
        CLEAN.replace("\n", "\r").encode(),
        b"\xff\xfe" + CLEAN.encode("utf-16-le"),
        b"\xfe\xff" + CLEAN.replace("\n", "\r\n").encode("utf-16-be"),
    ],
)
def test_the_same_text(data: bytes) -> None:
    assert decode_text(data) == CLEAN


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"a = 1\nb = 'gr\xf6\xdfe'\n", r"^line 2 is not UTF-8 \(byte 0xf6\): save it as UTF-8$"),
        (CLEAN.encode("utf-16-le"), "line 1 .*UTF-16 without a byte-order mark"),
        (b"\xff\xfea", "starts like UTF-16, but is not"),
        (b"a\n\0", "line 2 has a NUL"),
    ],
)
def test_other_encodings_are_named(data: bytes, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        decode_text(data)


def test_values() -> None:
    assert clean_value(" /data \r\n") == "/data"
    assert clean_value("\ufeff/data") == "/data"
    assert clean_value(" pass word \r\n", is_secret=True) == " pass word "
    assert clean_value('"') == '"'
    for quoted in ('"/x"', "'/x' ", "“/x”"):
        with pytest.raises(ValueError, match="must not be in quotes") as refused:
            clean_value(quoted)
        assert "/x" not in str(refused.value)


@pytest.mark.parametrize(
    ("address", "shown"),
    [
        ("a:2379", "a:2379"),
        ("raftkv://ann:secret@a:2379/run", "raftkv://a:2379/run"),
        ("ann:secret@a:2379,b:2379", "a:2379,b:2379"),
        ("raftkv://ann:se/cr?et#@a:2379", "raftkv://a:2379"),
        ("raftkv://ann:secret@a,bea:secret@b", "raftkv://b"),
    ],
)
def test_a_login_is_not_shown(address: str, shown: str) -> None:
    assert without_login(address) == shown
