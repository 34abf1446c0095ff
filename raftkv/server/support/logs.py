"""Logging to stderr: one line per record, as text or JSON, with the member's name.

SIGUSR2 switches the level of the running process. Messages that can occur per request or connection attempt go through
LogLimiter, so that a faulty client cannot fill the disk. In a member, stderr is a QueuedOutput: logging never waits.
"""

import logging
import sys
import time
from datetime import UTC, datetime
from typing import Any, Callable, Final, Hashable, TextIO

from raftkv.common import queued_output
from raftkv.common.printable import json_line, printable
from raftkv.common.queued_output import QueuedOutput
from raftkv.server.support.audit_log import REFUSED

LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
# Each SIGUSR2 switches to the next log level here. The first one goes from the default, info, to debug.
CYCLE: Final = ("info", "debug", "error", "warning")

log = logging.getLogger("raftkv.logs")


class TextFormatter(logging.Formatter):
    """Formats a record as text, for example `2026-01-31T12:00:00.123Z info n1 raftkv.loop: text`."""

    def __init__(self, member_name: str) -> None:
        super().__init__()
        self._member_name = member_name

    def format(self, record: logging.LogRecord) -> str:
        """One line. A traceback follows on indented lines, so that the start of each record is recognizable."""
        text = printable(record.getMessage())
        line = f"{_timestamp(record)} {record.levelname.lower()} {self._member_name} {record.name}: {text}"
        if record.exc_info:
            line += "\n" + "\n".join(
                "    " + printable(part) for part in self.formatException(record.exc_info).splitlines()
            )
        return line


class JsonFormatter(logging.Formatter):
    """One JSON object per line: time, level, member, logger, message, and traceback where there is one."""

    def __init__(self, member_name: str) -> None:
        super().__init__()
        self._member_name = member_name

    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "time": _timestamp(record),
            "level": record.levelname.lower(),
            "member": self._member_name,
            "logger": record.name,
            "message": record.getMessage(),
        }
        fields.update(getattr(record, "audit", {}))
        if record.exc_info:
            fields["traceback"] = self.formatException(record.exc_info)
        return json_line(fields)


FORMATTERS: Final[dict[str, Callable[[str], logging.Formatter]]] = {"text": TextFormatter, "json": JsonFormatter}


class QueueingHandler(logging.Handler):
    """Passes each log line to a QueuedOutput, with a priority. A full queue drops lines by that priority."""

    def __init__(self, output: QueuedOutput) -> None:
        super().__init__()
        self._output = output
        output.describe_gap = self._gap_line

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._output.put(self.format(record) + "\n", _rank(record))
        except Exception:
            self.handleError(record)

    def _gap_line(self, count: int) -> str:
        record = logging.LogRecord(log.name, logging.WARNING, "", 0, queued_output.describe_gap(count), None, None)
        return self.format(record) + "\n"


def _rank(record: logging.LogRecord) -> float:
    if (fields := getattr(record, "audit", None)) is not None:
        return queued_output.REFUSAL if fields["outcome"] == REFUSED else queued_output.AUDIT
    return queued_output.ERROR if record.levelno >= logging.ERROR else queued_output.ORDINARY


def set_up_logging(*, level: str, format: str, member_name: str, stream: TextIO | None = None) -> None:
    """Send all loggers to `stream` (default: stderr). Replaces the previous handlers."""
    assert level in LEVELS, f"unknown log level {level}"
    assert format in FORMATTERS, f"unknown log format {format}"
    output: Any = stream or sys.stderr
    handler = QueueingHandler(output) if isinstance(output, QueuedOutput) else logging.StreamHandler(output)
    handler.setFormatter(FORMATTERS[format](member_name))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(LEVELS[level])
    logging.getLogger("asyncio").setLevel(max(LEVELS[level], logging.INFO))


def cycle_level() -> str:
    """Switch to the next level of CYCLE and return its name. Called by a signal handler of the event loop."""
    root = logging.getLogger()
    names = {number: name for name, number in LEVELS.items()}
    current = names.get(root.level, CYCLE[-1])
    chosen = CYCLE[(CYCLE.index(current) + 1) % len(CYCLE)]
    root.setLevel(LEVELS[chosen])
    logging.getLogger("asyncio").setLevel(max(LEVELS[chosen], logging.INFO))
    # This message is logged at the new level itself, so that the new level never filters it out.
    log.log(LEVELS[chosen], "the log level is now %s", chosen)
    return chosen


class LogLimiter:
    """Limits how often a message is logged, per key."""

    KEYS_MAX: Final = 1024

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._quiet_until: dict[Hashable, float] = {}

    def log_once_per(self, seconds: float, key: Hashable) -> bool:
        """True at most once per `seconds` for this `key`."""
        assert seconds > 0, "the period is positive"
        now = self._clock()
        if now < self._quiet_until.get(key, now):
            return False
        if len(self._quiet_until) >= self.KEYS_MAX and key not in self._quiet_until:
            self._forget(now)
        self._quiet_until[key] = now + seconds
        return True

    def _forget(self, now: float) -> None:
        """Drop expired keys, or all keys if the table is still full. That may repeat log lines, but bounds memory."""
        kept = {key: until for key, until in self._quiet_until.items() if until > now}
        self._quiet_until = kept if len(kept) < self.KEYS_MAX else {}


def _timestamp(record: logging.LogRecord) -> str:
    moment = datetime.fromtimestamp(record.created, UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{moment.microsecond // 1000:03d}Z"
