"""Runs one member as a process: start-up, signals and shutdown.

Start: lock the data directory, run the pre-flight checks, join the cluster if requested, open log and store, listen,
tick.

Shutdown: report not ready, transfer leadership, finish requests in progress, close connections, sync, exit.
"""

import asyncio
import contextlib
import faulthandler
import gc
import logging
import os
import random
import secrets
import signal
import socket
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

import uvloop

from raftkv import __version__
from raftkv.common.queued_output import drain_output, queue_output
from raftkv.errors import Corruption, Diverged, NoSpace, RaftKVError
from raftkv.server.config.config import DaemonConfig, ignored_etcd_variables
from raftkv.server.config.tls import client_tls
from raftkv.server.host.control_group import read_memory, read_memory_used
from raftkv.server.host.descriptors import raise_open_files_limit, with_fitting_connections
from raftkv.server.host.memory_limits import with_fitting_buffers
from raftkv.server.host.preflight import run_preflight
from raftkv.server.host.systemd import notify
from raftkv.server.host.time_slice import shorten_time_slice
from raftkv.server.lost_directory import hold_data
from raftkv.server.member.build import BUILD
from raftkv.server.member.joining import NoMembership, forget_membership, found, join, prepare_membership
from raftkv.server.member.second_cluster import StandbyReason, replaced_reason
from raftkv.server.protocols.standby import Standby
from raftkv.server.server import Server
from raftkv.server.storage import audit_notes
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.storage.foreign_content import check_no_foreign_content
from raftkv.server.storage.member_file import Mark, Membership, has_mark, load_membership
from raftkv.server.storage.self_repair import repair, take_store_damage
from raftkv.server.support import audit_log, system_calls
from raftkv.server.support.logs import cycle_level, set_up_logging
from raftkv.server.support.repairs import with_member_id, with_repair
from raftkv.server.transport.tls import TlsContexts
from raftkv.wire import causes
from raftkv.wire.protocol import WAITS_TO_JOIN

log = logging.getLogger("raftkv")

SWITCH_INTERVAL_SECONDS = 0.0005
GC_THRESHOLDS = (50_000, 20, 100)
FULL_DISK_RETRY_SECONDS = 1.0
# SIGHUP stops a member only if it runs in a terminal, because closing the terminal sends it. For a daemon, SIGHUP
# usually means "reload". A member reloads its files automatically, so as a daemon it ignores the signal.
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, *((signal.SIGHUP,) if os.isatty(2) else ()))
# A shutdown gets this long to transfer leadership and finish requests. The rest of its 5 s limit is for closing
# connections and syncing.
SHUTDOWN_SECONDS = 4.0


def run(config: DaemonConfig) -> int:
    """Serve until a signal; returns the exit code.

    An error that the operator can fix is one line on stderr, with exit code 1.
    """
    if signal.SIGHUP not in STOP_SIGNALS:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    # LMDB crashes the process on some damaged pages. The traceback on stderr then shows that a read was the cause.
    faulthandler.enable(2)
    queue_output()
    before = {number: _exit_at(number) for number in STOP_SIGNALS}
    set_up_logging(level=config.log_level, format=config.log_format, member_name=config.name)
    log.info("raftkv %s (%s): starting member %s of cluster %r", __version__, BUILD, config.name, config.cluster_name)
    if ignored := ignored_etcd_variables(os.environ):
        log.warning(
            "these variables of etcd are ignored, including any for TLS and users: %s. See `raftkv serve --help`",
            ", ".join(ignored),
        )
    if not system_calls.IS_LINUX:
        log.warning("members on macOS are for development only: use Linux in production")
    raise_open_files_limit()
    shorten_time_slice()
    try:
        check_no_foreign_content(Path(config.data_dir))
        if not config.join and load_membership(Path(config.data_dir)) is None:
            found(config)  # Check the bootstrap settings now, so that a ConfigError leaves no files behind.
        with contextlib.closing(DataDirectory(Path(config.data_dir))) as directory:
            audit_notes.report(directory.path)
            run_preflight(directory.path, config.limits)
            limits = with_fitting_connections(config.limits)
            if (memory := read_memory()) is not None:
                limits = with_fitting_buffers(limits, memory.limit_bytes - read_memory_used(memory.folder))
            config = replace(config, limits=limits)
            try:
                with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                    runner.run(_serve(config, directory))
            except RaftKVError as error:
                _repair(error, config, directory)
                raise
    except RaftKVError as error:
        _print_failure(error.message, config)
        return 1
    except OSError as error:
        _print_failure(with_repair(error), config)
        return 1
    finally:
        _finish_log()
        for number, handler in before.items():
            signal.signal(number, handler)


def _print_failure(text: str, config: DaemonConfig) -> None:
    with contextlib.suppress(RaftKVError, OSError):  # The file with the id may be what is damaged.
        if (membership := load_membership(Path(config.data_dir))) is not None:
            text = with_member_id(text, membership.node_id)
    print(f"raftkv serve: {text}", file=sys.stderr, flush=True)


def _exit_at(number: signal.Signals) -> Any:
    """Make this signal exit the process at once, and return the previous handler.

    This is used while the member is starting. It has no leadership to transfer yet, and the next start repairs any
    unfinished work.
    """
    return signal.signal(number, lambda *_: _exit(0))


def _exit(code: int) -> NoReturn:
    _finish_log()
    os._exit(code)


def _finish_log() -> None:
    """Flush the queued log output, unless the program that reads it has stopped reading."""
    audit_log.end_periods()
    drain_output()


def _repair(error: BaseException, config: DaemonConfig, directory: DataDirectory) -> None:
    """Restart the member if the error is about damaged data that it can replace. Otherwise return.

    The restart uses exec, because the state in memory may be damaged, too. A supervisor sees no exit.
    """
    if isinstance(error, Corruption | Diverged) and repair(error, directory, allowed=config.self_repair):
        _finish_log()
        os.execv(sys.executable, [sys.executable, "-P", "-m", "raftkv_cli", *sys.argv[1:]])


async def _serve(config: DaemonConfig, directory: DataDirectory) -> NoReturn:
    """Run the member, and exit the process when it has stopped. Raises RaftKVError if it cannot start."""
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR2, cycle_level)
    # Shorten the time for which another thread can keep the GIL while the event loop waits. The default is 5 ms.
    sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
    # The first name lookup starts libuv's threads. It is done now, because libuv aborts the process if it cannot start
    # them later.
    await loop.getaddrinfo("127.0.0.1", 0, flags=socket.AI_NUMERICHOST)
    while True:
        membership = await prepare_membership(config, directory)
        if membership is NoMembership.REMOVED:
            log.warning(
                "member %s was removed from the cluster. To use it again, "
                "run `raftkv member add %s %s` and start it with --join; otherwise stop it for good and delete %s",
                *(config.name, config.name, config.advertise_peer, directory.path),
            )
            notify("READY=1")  # Without this, systemd treats the exit as a failure.
            _close_and_exit(directory)
        if membership is NoMembership.HAS_TO_JOIN:
            membership = await _join(config, directory)
        if has_mark(directory.path, Mark.REPLACED):
            await _stand_by(config, client_tls(config), replaced_reason(directory.path), _on_stop_signals(loop))
            _close_and_exit(directory)
        if config.found_without and membership.cluster_id:
            log.warning(
                "the cluster exists: remove the setting found_without, or lost disks could lead to a new, empty cluster"
            )
        server = await _open(config, membership, directory)
        member = server.member
        stopped = _on_stop_signals(loop)
        _tune_garbage_collection()
        await server.start()
        notify("READY=1")
        ends: list[asyncio.Future[Any]] = [stopped, member.replica_loop.failed, member.removed, member.rejected]
        ends.append(member.second_cluster)
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        # Deleting a running member's files can cause any error. Skip self-repair then, because it would mistake the
        # error for corruption.
        if member.replica_loop.failed.done() and not member.has_lost_files():
            # The state in memory may be damaged, so nothing more is saved. The log has everything that was
            # acknowledged.
            error = member.replica_loop.failed.result()
            try:
                error = member.storage.cause_of(error)
                _repair(error, config, directory)
            except (OSError, RaftKVError) as refusal:
                log.error("the damaged data cannot be replaced: %s", refusal)
            _print_failure(f"stopped after a fatal error: {error}", config)
            _exit(1)
        if stopped.done():
            notify("STOPPING=1")
        await server.shut_down(loop.time() + SHUTDOWN_SECONDS)
        if member.directory_watch.loss:
            await hold_data(member, stopped)
            _exit(1)
        if member.second_cluster.done() and not stopped.done():
            await _stand_by(config, member.tls.get("client"), member.second_cluster.result(), stopped)
        if stopped.done():
            _close_and_exit(directory)
        for number in STOP_SIGNALS:
            loop.remove_signal_handler(number)
            _exit_at(number)
        # The `while` loop now restarts the member, even if it was removed from the cluster. An operator may have added
        # it back while it was down, and `prepare_membership` checks for that.
        if member.rejected.done():
            forget_membership(directory, membership)


async def _stand_by(
    config: DaemonConfig, tls: TlsContexts | None, reason: StandbyReason, stopped: "asyncio.Future[None]"
) -> None:
    """Stay up without serving until a stop signal, because another cluster has the same name.

    If the process exited, a supervisor would restart it again and again. A restored member would then start serving
    whenever the other cluster is down.
    """
    log.error("%s", reason.message)
    async with Standby(config, tls, reason.cause, reason.message):
        notify(f"READY=1\nSTATUS={reason.message}")
        await stopped


def _close_and_exit(directory: DataDirectory) -> NoReturn:
    """Release the data directory and exit. Everything else must already be closed and durable.

    The event loop is not closed, because that could wait 10 s for a running DNS lookup.
    """
    directory.close()
    _exit(0)


async def _join(config: DaemonConfig, directory: DataDirectory) -> Membership:
    """Join the cluster. Until that succeeds, the member's ports report why it is waiting. Raises RaftKVError."""
    async with Standby(config, client_tls(config), causes.WAITS_TO_JOIN, WAITS_TO_JOIN) as standby:
        return await join(
            config, directory.path, lambda reason: standby.say(causes.WAITS_TO_JOIN, f"{WAITS_TO_JOIN}: {reason}")
        )


async def _open(config: DaemonConfig, membership: Membership, directory: DataDirectory) -> Server:
    """Open the member's log and store. If it has data and the disk is too full to open it, wait for free space."""
    # Each member needs its own random seed. Members with the same election timeouts would split the vote.
    source = random.Random(secrets.randbits(128))
    said, store_damage = "", take_store_damage()
    while True:
        try:
            return Server(config, membership, directory, draw_ticks=source.randint, store_damage=store_damage)
        except NoSpace as error:
            if directory.is_new():
                raise
            if error.message != said:
                log.error("cannot start yet: %s", error.message)
            said = error.message
        await asyncio.sleep(FULL_DISK_RETRY_SECONDS)


def _tune_garbage_collection() -> None:
    """Exclude the objects created so far from garbage collection, as they stay alive. Collect new ones less often."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


def _on_stop_signals(loop: asyncio.AbstractEventLoop) -> "asyncio.Future[None]":
    """A future that a stop signal resolves.

    A second signal exits at once, unless it is SIGHUP, which a closing terminal sends twice.
    """
    stopped: asyncio.Future[None] = loop.create_future()

    def on_signal(name: str) -> None:
        if stopped.done():
            if name == "SIGHUP":
                return
            log.warning("second signal %s: exiting at once", name)
            _exit(1)
        log.info("%s: shutting down", name)
        stopped.set_result(None)

    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, on_signal, signal.Signals(number).name)
    return stopped
