"""How torchrun's agent learns that its ranks have saved at a stop, although they exit with 0.

torch gives each rank a folder for its error file, and empties it whenever it starts ranks. The mark is a file in it.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

_NAME: Final = "raftkv-saved"


def mark_own_rank() -> None:
    """Without torchrun, or on a full disk, this does nothing. The agent then has only the exit codes."""
    with suppress(KeyError, ValueError, OSError):
        Path(os.environ["TORCHELASTIC_ERROR_FILE"]).with_name(_NAME).touch()


def have_saved(ranks: Any) -> bool:
    """Whether the ranks of this PContext have saved. One mark is enough, because it is made after all have saved."""
    error_files = getattr(ranks, "error_files", {})
    return any(os.path.exists(os.path.join(os.path.dirname(file), _NAME)) for file in error_files.values())
