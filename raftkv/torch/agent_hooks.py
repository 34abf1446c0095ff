"""Patches for torch's agent, which withholds some facts from a rendezvous handler and lacks some behaviour.

- An error while the agents assign ranks ends the agent, also if a node was lost just then and restarts are left.
- `shutdown` is called after success and after failure alike, and not after a signal.
- A node whose workers have succeeded reports success, also if the others have to start again, or have replaced it.
- Workers that are stopped have 30 s to end, also if another group is about to start.
- A spare that was never needed ends with an AttributeError (pytorch#194710).

So some methods of the agent's class are wrapped. With a handler of another backend, they behave as before.
"""

import signal
from functools import wraps
from typing import Any, Callable, Final

import torch
from torch.distributed.elastic.agent.server.api import RunResult, SimpleElasticAgent, WorkerState
from torch.distributed.elastic.rendezvous.api import RendezvousStateError

from raftkv.torch.handler import NAME, RaftKVRendezvousHandler

TORCH_VERSIONS: Final = "2.13 and 2.14"
_MARK: Final = "_is_wrapped_by_raftkv"


def _run(handler: RaftKVRendezvousHandler, agent: Any, run: Callable[[], Any]) -> Any:
    handler.is_restartable = agent._worker_group.spec.max_restarts > 0
    try:
        result = run()
        if result is not None and result.is_failed():
            handler.give_up()
    except Exception as error:
        if not hasattr(error, "sigval"):  # torch's SignalException: the node was told to leave, and has not failed
            handler.give_up()
        raise
    finally:
        handler.leave()  # the workers have been stopped by now
    # The result is None for a spare that was never needed.
    return RunResult(WorkerState.SUCCEEDED) if result is None else result


def _rendezvous(handler: RaftKVRendezvousHandler, agent: Any, rendezvous: Callable[[], Any]) -> None:
    handler.in_a_whole_round(rendezvous)


class _JoinAgain(Exception):
    """Raised by the exit barrier to restart the agent's loop, when this node has to run again with the others."""


def _invoke_run(handler: RaftKVRendezvousHandler, agent: Any, invoke_run: Callable[[], Any]) -> Any:
    while True:
        try:
            return invoke_run()
        except _JoinAgain:
            agent._stop_workers(agent._worker_group)


def _exit_barrier(handler: RaftKVRendezvousHandler, agent: Any, _: Callable[[], Any]) -> None:
    agent._in_exit_barrier = True  # torch's health check must not take the wait for a hang
    try:
        if not handler.finish(agent._exit_barrier_timeout):
            raise _JoinAgain
    finally:
        agent._in_exit_barrier = False


def _restart_workers(handler: RaftKVRendezvousHandler, agent: Any, restart_workers: Callable[[], Any]) -> None:
    if handler.must_stop_now:
        agent._shutdown(signal.SIGKILL)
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
    if lacking := [name for name in _HOOKS if not hasattr(SimpleElasticAgent, name)]:
        raise RendezvousStateError(
            f"{NAME} rendezvous: it supports torch {TORCH_VERSIONS}, and torch {torch.__version__} has no "
            f"{', '.join(lacking)}. Install one of those versions, or use the init method raftkv://"
        )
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
