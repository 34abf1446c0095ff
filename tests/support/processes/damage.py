"""Damages the files of a member, and reads why it refuses to start."""

from pathlib import Path

from raftkv_jepsen.machines.process import Process

EXIT_DEADLINE_S = 15.0


def last_words(process: Process) -> str:
    """The one line that the refused process ends with. Checks that it refused properly."""
    assert process.wait_exit(EXIT_DEADLINE_S) == 1, process.log_text()
    text = process.log_text()
    assert "Traceback" not in text, text
    lines = text.strip().splitlines()
    assert lines, "it ended without a word"
    return lines[-1]


def find_in_log(data_directory: Path, needle: bytes) -> tuple[Path, int]:
    """The segment and offset where the WAL holds `needle`; the store has its own files and its own copy."""
    for path in sorted((data_directory / "wal").rglob("*")):
        if path.is_file() and (offset := path.read_bytes().find(needle)) >= 0:
            return path, offset
    raise AssertionError(f"{needle!r} is not in the log under {data_directory}")


def damage(path: Path, offset: int) -> None:
    """More than the flipped bit that a member flips back."""
    with path.open("r+b") as file:
        file.seek(offset + 3)
        file.write(b"rotten")


def flip_bit(path: Path, offset: int) -> None:
    """Damages one byte."""
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1]))
