"""How torchrun stops at SIGUSR1, and what it prints and returns for an error that nothing catches.

torch's agent is killed by SIGUSR1, which is Slurm's warning, and exits with 1 whatever its ranks have returned. An
executor then cannot tell a saved checkpoint from a crash. The errors themselves stay as they are for programs that
catch them.
"""

import os
import signal
import sys
from functools import wraps
from types import TracebackType
from typing import Any, Final, TypeVar

from torch.distributed.elastic.multiprocessing.api import SignalException, SubprocessContext
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

from raftkv.client.process.signal_actions import is_default
from raftkv.common.exit_codes import SAVED
from raftkv.torch.saved_marks import have_saved

SIGNALLED: Final = 128
_SIGNALS_VARIABLE: Final = "TORCHELASTIC_SIGNALS_TO_HANDLE"
_DEFAULT_SIGNALS: Final = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
_SIGNALS_OPTIONS: Final = ("--signals-to-handle", "--signals_to_handle")
_MARK: Final = "_is_wrapped_by_raftkv"
_BRIEF: Final = "_is_brief_for_raftkv"
_SUCCEEDED: Final = "_has_succeeded_for_raftkv"
PREEMPTIONS: Final = ("SIGTERM", "SIGUSR1")

Error = TypeVar("Error", bound=Exception)

_latest_ranks: Any = None
"""The SubprocessContext of the latest round."""
_has_added_sigusr1 = False


def install() -> None:
    """Wrap the method by which torch starts ranks, once."""
    start = SubprocessContext.start
    if hasattr(start, _MARK):
        return

    @wraps(start)
    def start_and_remember(context: Any) -> None:
        global _latest_ranks
        _latest_ranks = context
        handle_sigusr1()
        _install_hook()
        start(context)

    setattr(start_and_remember, _MARK, True)
    setattr(SubprocessContext, "start", start_and_remember)  # noqa: B010 (mypy refuses an assignment to a method)


def handle_sigusr1() -> None:
    """Let torch pass SIGUSR1 on to the ranks, unless the user has chosen the signals or has a handler."""
    global _has_added_sigusr1
    if not hasattr(signal, "SIGUSR1") or os.environ.get(_SIGNALS_VARIABLE) != _DEFAULT_SIGNALS:
        return
    is_chosen = "PET_SIGNALS_TO_HANDLE" in os.environ or any(word.startswith(_SIGNALS_OPTIONS) for word in sys.argv)
    if not is_chosen and is_default(signal.SIGUSR1):
        os.environ[_SIGNALS_VARIABLE] += ",SIGUSR1"
        _has_added_sigusr1 = True


def without_traceback(error: Error) -> Error:
    """Return the error. If nothing catches it, only its message is printed: its traceback helps no user."""
    setattr(error, _BRIEF, True)
    _install_hook()
    return error


def note_success() -> None:
    """Note that the latest ranks have exited with 0 by themselves, and not because this agent has signalled them."""
    if _latest_ranks is not None:
        setattr(_latest_ranks, _SUCCEEDED, True)


def exit_code_of(error: BaseException, rank_codes: set[int | None], *, is_work_safe: bool = False) -> int | None:
    """torchrun's exit code after this error, or None for the usual one.

    `is_work_safe` means that the ranks are known to have saved or finished. Their exit code 0 does not prove that,
    because many programs exit with it at a signal.
    """
    if not isinstance(error, (SignalException, ChildFailedError)):
        return None
    stop_signal = error.sigval if isinstance(error, SignalException) else signal.SIGTERM
    if is_work_safe and isinstance(error, SignalException) and stop_signal.name in PREEMPTIONS:
        return SAVED
    # The agent also signals the ranks that are just exiting, or that leave the checkpoint to another rank.
    if SAVED in rank_codes and rank_codes <= {SAVED, 0, -stop_signal}:
        return SAVED
    # Without the handler, this signal would have killed the agent, and `raftkv job claim` relies on that code.
    return SIGNALLED + stop_signal if _has_added_sigusr1 and stop_signal == signal.SIGUSR1 else None


def _install_hook() -> None:
    before = sys.excepthook
    if hasattr(before, _MARK):
        return

    def report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        ranks = _latest_ranks.subprocess_handlers.values() if _latest_ranks else ()
        codes = {rank.proc.poll() for rank in ranks}
        is_marked = have_saved(_latest_ranks)
        code = exit_code_of(error, codes, is_work_safe=is_marked or hasattr(_latest_ranks, _SUCCEEDED))
        if code == SAVED:
            has_saved = is_marked or SAVED in codes
            why = "have saved, and can continue" if has_saved else "had exited with 0, but the job is not finished"
            print(f"torchrun exits with {SAVED}: its ranks {why}", file=sys.stderr)
        elif hasattr(error, _BRIEF):
            print(f"{kind.__name__}: {error}", file=sys.stderr)
        else:
            before(kind, error, trace)
        if code is not None:
            raise SystemExit(code)  # The interpreter exits with the code that its hook raises.

    setattr(report, _MARK, True)
    sys.excepthook = report
