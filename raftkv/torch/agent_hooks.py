"""Patches for torch's agent, which withholds some facts from a rendezvous handler and lacks some behaviour.

- An error while the agents assign ranks crashes the agent, also if a node was lost just then and restarts are left.
- `shutdown` is called after success and after failure alike, and not after a signal.
- A node whose workers have succeeded reports success, also if the others have to start again, or have replaced it.
- Workers that are stopped for a new round have 30 s to exit, whatever `--shutdown-timeout` says, and also if another
  group is about to start.
- The handler learns nothing of SIGTERM, and before the first round that signal kills the agent on the spot.
- A third signal ends the agent's wait for workers that are saving.
- Workers outlive an agent that is killed, or that gets a signal while it starts them.
- Workers that a fork server starts inherit the variables of the first round.
- A run id with a slash names a folder for logs that nobody creates.
- A spare that was never needed exits with an AttributeError (pytorch#194710).

So some methods of the agent's class are wrapped. With a handler of another backend, they behave as before.
"""

import os
import signal
import threading
from contextlib import contextmanager, nullcontext
from functools import partial, wraps
from pathlib import Path
from typing import Any, Callable, Final, Iterator

import torch
from torch.distributed.elastic.agent.server.api import RunResult, SimpleElasticAgent, WorkerState
from torch.distributed.elastic.multiprocessing import api as processes
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.rendezvous.api import RendezvousStateError

from raftkv.client.process.private_names import lacking
from raftkv.rendezvous.torchrun.records import STOP_S_MIN
from raftkv.torch import agent_exit, rank_signals
from raftkv.torch.handler import NAME, RaftKVRendezvousHandler
from raftkv.torch.program import program_of
from raftkv.torch.saved_marks import have_saved

TORCH_VERSIONS: Final = "2.16"
_MARK: Final = "_is_wrapped_by_raftkv"
_USED: Final = (
    "_start_workers _stop_workers _shutdown ._worker_group ._shutdown_timeout ._exit_barrier_timeout ._in_exit_barrier"
    " ._remaining_restarts"
)


def _run(handler: RaftKVRendezvousHandler, agent: Any, run: Callable[[], Any]) -> Any:
    spec = agent._worker_group.spec
    handler.program = program_of(spec.entrypoint, spec.args)
    handler.is_restartable = spec.max_restarts > 0
    handler.stop_s = max(STOP_S_MIN, agent._shutdown_timeout)
    _make_log_folder(agent, handler.get_run_id())
    agent._start_workers = partial(_start_workers, handler, agent)  # only subclasses have its code
    if hasattr(agent, "_set_local_rank_env"):
        agent._set_local_rank_env = partial(_set_variables, handler, agent)
    agent_exit.handle_sigusr1()
    try:
        with _signals_raise():
            result = run()
        if result is not None and result.is_failed():
            handler.give_up()
    except SignalException as error:
        agent_exit.without_traceback(error)
        _wait_for_workers(agent, error)
        raise  # the node was told to leave, and has not failed
    except Exception:
        handler.give_up()
        raise
    finally:
        handler.leave()  # the workers have been stopped by now
    # The result is None for a spare that was never needed.
    return RunResult(WorkerState.SUCCEEDED) if result is None else result


def _set_variables(handler: RaftKVRendezvousHandler, agent: Any, variables: dict[str, str], *args: Any) -> None:
    type(agent)._set_local_rank_env(agent, variables, *args)
    variables.update(handler.worker_variables)


def _wait_for_workers(agent: Any, error: SignalException) -> None:
    """Go on waiting for the workers, however often a preemption's signal is repeated. Ctrl-C still ends the wait."""
    while error.sigval.name in agent_exit.PREEMPTIONS:
        try:
            agent._shutdown(error.sigval, agent._shutdown_timeout)  # This returns at once if they have exited.
            return
        except SignalException as repeated:
            error = repeated


def _make_log_folder(agent: Any, run_id: str) -> None:
    """Create the folder `speech` for the id `speech/run-7`. torch begins the path of its logs with the id."""
    root = getattr(getattr(agent, "_logs_specs", None), "root_log_dir", "")  # only torchrun's own agent has it
    folder = Path(os.path.dirname(run_id))
    if os.path.isdir(root) and not folder.is_absolute() and ".." not in folder.parts:
        Path(root, folder).mkdir(parents=True, exist_ok=True)


@contextmanager
def _signals_raise() -> Iterator[None]:
    """Turn the signals that would kill the agent into torch's exception, as torch does from its first workers on."""

    def stop(number: int, _: object) -> None:
        raise SignalException(f"Process {os.getpid()} got signal: {number}", sigval=signal.Signals(number))

    names = os.environ.get("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM").split(",")
    numbers = [getattr(signal, name.strip()) for name in names if hasattr(signal, name.strip())]
    numbers = numbers if threading.current_thread() is threading.main_thread() else []
    for number in numbers:
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, stop)
    try:
        yield
    finally:
        for number in numbers:
            if signal.getsignal(number) is stop:
                signal.signal(number, signal.SIG_DFL)


def _start_workers(handler: RaftKVRendezvousHandler, agent: Any, group: Any) -> dict[int, Any]:
    # The start of a function can block on a pipe to its process, so a signal has to interrupt that.
    is_command = isinstance(group.spec.entrypoint, str)
    with _signals_deferred() if is_command and threading.current_thread() is threading.main_thread() else nullcontext():
        return handler.watch_workers(lambda: type(agent)._start_workers(agent, group))


@contextmanager
def _signals_deferred() -> Iterator[None]:
    """Raise torch's exception for a signal only after the block. torch knows no worker until all have started.

    torch installs its handler just before the first worker, so that function is replaced. Workers would inherit a mask.
    """
    stop = processes._terminate_process_handler
    received: list[int] = []
    is_deferring = True

    def defer(number: int, _: object) -> None:
        if is_deferring:
            received.append(number)
        else:
            stop(number, None)

    processes._terminate_process_handler = defer
    try:
        yield
    finally:
        processes._terminate_process_handler = stop
        is_deferring = False
        if received:
            stop(received[0], None)


def _rendezvous(handler: RaftKVRendezvousHandler, agent: Any, rendezvous: Callable[[], Any]) -> None:
    handler.has_used_all_restarts = agent._remaining_restarts <= 0
    handler.in_a_whole_round(rendezvous)


class _JoinAgain(Exception):
    """Raised by the exit barrier to restart the agent's loop, when this node has to run again with the others."""


def _invoke_run(handler: RaftKVRendezvousHandler, agent: Any, invoke_run: Callable[[], Any]) -> Any:
    while True:
        try:
            return invoke_run()
        except _JoinAgain:
            agent._stop_workers(agent._worker_group)
        except SignalException:
            handler.begin_to_leave()  # before the caller stops the workers, which can take minutes
            raise


def _exit_barrier(handler: RaftKVRendezvousHandler, agent: Any, _: Callable[[], Any]) -> None:
    agent._in_exit_barrier = True  # torch's health check must not take the wait for a hang
    agent_exit.note_success()
    try:
        if not handler.finish(agent._exit_barrier_timeout, has_saved=have_saved(getattr(agent, "_pcontext", None))):
            raise _JoinAgain
    except SignalException as error:
        if error.sigval.name not in agent_exit.PREEMPTIONS or not handler.finish_preempted():
            raise
    finally:
        agent._in_exit_barrier = False


def _restart_workers(handler: RaftKVRendezvousHandler, agent: Any, restart_workers: Callable[[], Any]) -> None:
    if handler.must_stop_now:
        agent._shutdown(signal.SIGKILL)
    else:
        with handler.stopping_workers():
            agent._shutdown(signal.SIGTERM, handler.stop_s)
    restart_workers()


_HOOKS: Final[dict[str, Callable[..., Any]]] = {
    "run": _run,
    "_invoke_run": _invoke_run,
    "_rendezvous": _rendezvous,
    "_exit_barrier": _exit_barrier,
    "_restart_workers": _restart_workers,
}


def install() -> None:
    """Wrap the methods, once. Raises RendezvousStateError if this version of torch lacks one of them."""
    wanted = {SimpleElasticAgent: " ".join([*_HOOKS, _USED]), processes: "_terminate_process_handler"}
    if absent := lacking({**wanted, **rank_signals.PRIVATE_NAMES}):
        raise RendezvousStateError(
            f"{NAME} rendezvous: it supports torch {TORCH_VERSIONS}, and torch {torch.__version__} has no "
            f"{', '.join(absent)}. Install that version, or use the init method raftkv://"
        )
    rank_signals.install()
    agent_exit.install()
    for name, hook in _HOOKS.items():
        method = getattr(SimpleElasticAgent, name)
        if not hasattr(method, _MARK):
            setattr(SimpleElasticAgent, name, _wrapped(method, hook))


def _wrapped(method: Callable[..., Any], hook: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(agent: Any, *args: Any, **options: Any) -> Any:
        handler = agent._worker_group.spec.rdzv_handler
        if not isinstance(handler, RaftKVRendezvousHandler):
            return method(agent, *args, **options)
        return hook(handler, agent, lambda: method(agent, *args, **options))

    setattr(call, _MARK, True)
    return call
