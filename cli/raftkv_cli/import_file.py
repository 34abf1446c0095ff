"""The checked lines of an import, and what is to be done with each.

All lines are checked before the first write, and a pipe can be read only once. So they are kept in a temporary SQLite
database. It finds duplicate keys in bounded memory, and the system deletes it however the process ends.
"""

import sqlite3
from contextlib import closing, contextmanager
from typing import Iterable, Iterator

from raftkv_cli.exit_codes import Failed
from raftkv_cli.input import read_lines, source
from raftkv_cli.key_lines import INTERNAL_PREFIXES, Record, parse_line
from raftkv_cli.progress import ProgressLine

CREATE, CHANGE, UNCHANGED, SKIP = "create", "change", "unchanged", "skip"

_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32768; -- KiB; a smaller import needs no disk
CREATE TABLE records (line INTEGER PRIMARY KEY, key BLOB UNIQUE, is_leased INTEGER, value BLOB);
CREATE TABLE actions (line INTEGER PRIMARY KEY, action TEXT);
"""


class ImportFile:
    """The keys of one file, each once, in the order of their lines."""

    def __init__(self, name: str, database: sqlite3.Connection) -> None:
        self._name = name
        self._database = database
        self.count = 0
        self.internal_count = 0
        """The keys with INTERNAL_PREFIXES, which are not kept."""
        self.has_revisions = False

    def read(self, progress: ProgressLine) -> None:
        """Raises Failed at the first line that is not valid, and OSError."""
        for number, text in read_lines(self._name):
            if not text.strip():
                continue
            try:
                record, has_revisions = parse_line(number, text)
                self._add(record)
            except ValueError as error:
                raise Failed(f"{self.place(number)}: {error}") from None
            self.has_revisions |= has_revisions
            progress.show(f"reading: line {number}")

    def place(self, line: int) -> str:
        """A line, for messages."""
        return f"{source(self._name)}: line {line}"

    def records(self) -> Iterator[Record]:
        return map(Record._make, self._database.execute("SELECT line, key, value, is_leased FROM records ORDER BY 1"))

    def note_actions(self, actions: Iterable[tuple[int, str]]) -> None:
        """Keeps the action for each of these lines."""
        self._database.executemany("INSERT INTO actions VALUES (?, ?)", actions)

    def actions(self) -> Iterator[tuple[str, Record]]:
        """The noted actions with their keys."""
        query = "SELECT action, line, key, value, is_leased FROM actions JOIN records USING (line) ORDER BY line"
        return ((action, Record._make(fields)) for action, *fields in self._database.execute(query))

    def _add(self, record: Record) -> None:
        if record.key.startswith(INTERNAL_PREFIXES):
            self.internal_count += 1
            return
        insert = "INSERT OR IGNORE INTO records (line, key, value, is_leased) VALUES (?, ?, ?, ?)"
        if self._database.execute(insert, record).rowcount:
            self.count += 1
            return
        # Exports of overlapping prefixes repeat lines. Of two different lines, as after a merge, neither is right.
        query = "SELECT line, value, is_leased FROM records WHERE key = ?"
        line, value, is_leased = self._database.execute(query, (record.key,)).fetchone()
        if (value, is_leased) != (record.value, record.is_leased):
            what = "another value" if value != record.value else "a lease" if is_leased else "no lease"
            raise ValueError(f"line {line} has the same key with {what}: remove one of them")


@contextmanager
def open_import_file(name: str) -> Iterator[ImportFile]:
    """`name` is a file, or `-` for standard input. Raises Failed if the temporary database cannot be written."""
    try:
        with closing(sqlite3.connect("")) as database:
            database.executescript(_SCHEMA)
            yield ImportFile(name, database)
    except sqlite3.OperationalError as error:
        advice = "set TMPDIR to a folder with room for twice its size"
        raise Failed(f"cannot keep a temporary copy of {source(name)} ({error}): {advice}") from None
