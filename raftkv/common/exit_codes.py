"""The exit code on which a stopped program and the runner of its job agree."""

from typing import Final

SAVED: Final = 75
"""EX_TEMPFAIL: the work has saved its state, and is to run again. `stoppable` and torchrun exit with it."""
