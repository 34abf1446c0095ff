"""The validated lines of an import file, and the action to take for each.

All lines are checked before the first write, but a pipe can be read only once. So the lines are kept in a temporary
SQLite database. The database finds duplicate keys in bounded memory, and the operating system deletes it however the
process exits.
"""

import sqlite3
from contextlib import closing, contextmanager
from typing import Iterable, Iterator

from raftkv_cli.exit_codes import Failed
from raftkv_cli.input import read_lines, source
from raftkv_cli.progress import ProgressLine
from raftkv_cli.transfer.key_lines import INTERNAL_PREFIXES, Record, parse_line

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
        """The number of keys that were left out because they start with one of INTERNAL_PREFIXES."""
        self.has_revisions = False

    def read(self, progress: ProgressLine) -> None:
        """Reads and checks the whole file. Raises Failed at the first invalid line, and OSError."""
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
        """Returns "FILE: line N", for messages."""
        return f"{source(self._name)}: line {line}"

    def records(self) -> Iterator[Record]:
        return map(Record._make, self._database.execute("SELECT line, key, value, is_leased FROM records ORDER BY 1"))

    def note_actions(self, actions: Iterable[tuple[int, str]]) -> None:
        """Records actions, given as pairs of line number and action."""
        self._database.executemany("INSERT INTO actions VALUES (?, ?)", actions)

    def actions(self) -> Iterator[tuple[str, Record]]:
        """Yields each recorded action with its record, in the order of the file."""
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
        # Identical lines are accepted, because exports of overlapping prefixes repeat them. Conflicting lines for one
        # key, as after a merge, are refused, because neither can be preferred.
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
