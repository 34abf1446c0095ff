"""Password hashes: which passwords match, and which hashes are rejected."""

import pytest

from raftkv.errors import InvalidRequest
from raftkv.wire import passwords
from raftkv.wire.passwords import PASSWORD_BYTES_MAX, hash_password, is_password_hash, verify_password

SALT = b"salt-of-16-bytes"


@pytest.fixture(autouse=True)
def _cheap(monkeypatch: pytest.MonkeyPatch) -> None:
    assert passwords.LOG2_N >= 14, "what a stolen hash costs to guess"
    monkeypatch.setattr(passwords, "LOG2_N", 10)


@pytest.mark.parametrize("password", ["", "secret", "pässwörd", "x" * 500, "\udcff"])
def test_only_the_right_password_matches_its_hash(password: str) -> None:
    text = hash_password(password)
    assert is_password_hash(text)
    assert password not in text or not password
    assert verify_password(password, text)
    assert not verify_password(password + "x", text)


def test_two_hashes_of_one_password_differ_by_their_salt() -> None:
    assert hash_password("secret") != hash_password("secret")
    assert hash_password("secret", SALT) == hash_password("secret", SALT)


def test_the_cost_is_in_the_text_so_that_it_can_be_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    old = hash_password("secret", SALT)
    monkeypatch.setattr(passwords, "LOG2_N", 11)
    new = hash_password("secret", SALT)
    assert new.startswith("scrypt$11$")
    assert new != old
    assert verify_password("secret", old)
    assert verify_password("secret", new)


@pytest.mark.parametrize(
    "text",
    [
        *(
            "",
            "secret",
            "scrypt$14$8$1$c2FsdA==$",
            "scrypt$14$8$1$",
            "bcrypt$14$8$1$c2FsdHNhbHQ=$c2FsdHNhbHRzYWx0c2FsdA==",
        ),
        *(
            f"scrypt${cost}$c2FsdHNhbHQ=$c2FsdHNhbHRzYWx0c2FsdA=="
            for cost in ("30$8$1", "9$8$1", "14$64$1", "14$8$99", "x$8$1", "²$8$1")
        ),
        "scrypt$14$8$1$c2FsdHNhbHQ=$!!!!HNhbHRzYWx0c2FsdA==",
        "scrypt$14$8$1$" + "A" * 400 + "$c2FsdHNhbHRzYWx0c2FsdA==",
    ],
)
def test_invalid_and_too_expensive_hashes_are_rejected(text: str) -> None:
    assert not is_password_hash(text)
    assert not verify_password("secret", text)


def test_a_password_of_a_megabyte_is_not_hashed() -> None:
    assert not verify_password("x" * (1 << 20), hash_password("secret"))


def test_a_password_that_no_login_would_accept_is_not_hashed() -> None:
    longest = "ü" * (PASSWORD_BYTES_MAX // 2)
    assert verify_password(longest, hash_password(longest))
    with pytest.raises(InvalidRequest, match="at most 1024 bytes"):
        hash_password(longest + "x")
