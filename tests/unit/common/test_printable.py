"""`printable` escapes exactly the characters that cannot be printed."""

from itertools import product

from raftkv.common.printable import printable


def test_quotes_and_backslashes_stay_beside_any_escape():
    for letters in product("\\'\"x\nü\0\udc80\u2028", repeat=4):
        expected = "".join(letter if letter.isprintable() else repr(letter)[1:-1] for letter in letters)
        assert printable("".join(letters)) == expected
