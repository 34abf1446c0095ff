"""Stored text cannot add lines to the output or send control sequences to the terminal."""

import io
import json
import sys
from typing import Any

import pytest

from raftkv_cli import output

HOSTILE = [
    "two\nlines",
    "\x1b[2J\x1b]0;title\x07",
    "\x9b31m",
    "carriage\rreturn",
    "\u202ereversed",
    "\u2028",
    "\udcff",
    "\x00",
]


@pytest.mark.parametrize("text", HOSTILE)
def test_text_stays_on_its_line(capfdbinary, text):
    output.write_line(f"note: {text}")
    output.write_table(("id", "payload"), [("7", text), ("8", "fine")])
    output.write_json({"payload": text})
    output.write_message("job", f"refused: {text}")
    captured = capfdbinary.readouterr()
    lines = captured.out.decode().split("\n")
    assert len(lines) == 1 + 3 + 1 + 1
    assert all(line.isprintable() for line in lines)
    assert json.loads(lines[4]) == {"payload": text}
    message = captured.err.decode()
    assert message.count("\n") == 1
    assert message[:-1].isprintable()


def test_printable_text_is_unchanged(capfdbinary):
    output.write_line(r"C:\new\x1b – größer 猫")
    output.write_json({"a": "größer 猫"})
    assert capfdbinary.readouterr().out.decode() == 'C:\\new\\x1b – größer 猫\n{"a": "größer 猫"}\n'


def test_columns_are_aligned_after_escaping(capfdbinary):
    output.write_table(("a", "b"), [("x\ty", "1"), ("z", "2")])
    assert capfdbinary.readouterr().out == b"A     B\nx\\ty  1\nz     2\n"


def test_a_report_is_written_in_one_piece(monkeypatch):
    """Otherwise `| grep -q` closes the pipe between two lines."""
    written: list[bytes] = []

    class Stdout(io.BytesIO):
        buffer = property(lambda self: self)

        def write(self, data: Any) -> int:
            written.append(bytes(data))
            return len(data)

    monkeypatch.setattr(sys, "stdout", Stdout())
    with output.at_once():
        output.write_line("first")
        output.write_table(("a",), [("1",), ("2",)])
    output.write_table(("a",), [("1",), ("2",)])
    assert written == [b"first\nA\n1\n2\n", b"A\n1\n2\n"]


def test_a_narrow_terminal_shows_fewer_columns(capfdbinary, monkeypatch):
    monkeypatch.setenv("NO_COLOR", "1")
    printed = []
    for width in (0, 20, 8, 2):
        monkeypatch.setattr(output, "terminal_width", lambda width=width: width)
        output.write_table(("name", "id", "state"), [("n1", "7", "leader")], ("id", "state"))
        printed.append(capfdbinary.readouterr().out.decode().splitlines()[1])
    assert printed == ["n1    7   leader", "n1    7   leader", "n1", "n1"]


def test_wide_letters_keep_columns_aligned_and_cells_are_cut_on_a_terminal_only(capfdbinary, monkeypatch):
    rows = [("猫" * 50, "1"), ("a🚀", "2"), ("e\u0301" * 3, "3")]
    output.write_table(("key", "id"), rows)
    assert "猫" * 50 + "  1\n" in capfdbinary.readouterr().out.decode()
    monkeypatch.setattr(output, "terminal_width", lambda: 20)
    output.write_table(("key", "id"), rows)
    _, *lines = capfdbinary.readouterr().out.decode().splitlines()
    assert lines == ["猫" * 6 + "...   1", "a🚀" + " " * 15 + "2", "e\u0301" * 3 + " " * 15 + "3"]


def test_a_write_that_a_signal_cuts_short_is_continued(monkeypatch):
    """With PYTHONUNBUFFERED, standard output has no buffer that does it."""

    class Pipe(io.RawIOBase):
        taken = b""

        def writable(self) -> bool:
            return True

        def write(self, data: memoryview) -> int:
            self.taken += bytes(data[:4])
            return min(len(data), 4)

    pipe = Pipe()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(pipe, write_through=True))
    output.write_bytes(b"more than four bytes")
    assert pipe.taken == b"more than four bytes"
