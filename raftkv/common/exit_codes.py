"""The exit code and the file on which a stopped program and the runner of its job agree."""

from typing import Final

SAVED: Final = 75
"""EX_TEMPFAIL: the work has saved its state, and is to run again. `stoppable` and torchrun exit with it."""

SAVE_FILE_VARIABLE: Final = "RAFTKV_JOB_SAVE_FILE"
"""For the command of a job, this names a file to which each stopped `stoppable` block appends one of two marks.

The exit code alone is not enough: a script can lose it, and a block also exits with SAVED if it has skipped its save.
"""
SAVE_DONE: Final = b"+"
SAVE_SKIPPED: Final = b"-"
