"""`raftkv dev`: runs a local cluster in the foreground until Ctrl-C.

local_cluster.py starts and stops the members; this module supervises them. If a member exits by itself, the end of its
log is printed and the other members continue, as in production.
"""

import os
import shlex
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from raftkv.common.queued_output import queue_output
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.extras import require_server
from raftkv_cli.local_cluster import Layout, LocalCluster, MemberProcess, consecutive_ports, free_ports, load_layout
from raftkv_cli.output import is_interactive
from raftkv_cli.signals import SignalInbox
from raftkv_cli.spec import Failed, Option, UsageError, Verb, integer_at_least

READY_SECONDS_MAX = 60.0
DEFAULT_CLUSTER_NAME = "dev"
DEFAULT_MEMBER_COUNT = 3
DEFAULT_PORT = 2379
MEMBER_COUNT_MAX = 9
LAST_PORT = 65_535


def cluster_name(text: str) -> str:
    """Checks the name here, because the members would report an invalid one only in their logs."""
    from raftkv.server.config.settings import read_name

    return read_name(text)


def run(call: Call) -> int:
    queue_output(stdout=True)  # a blocked stdout must not prevent this process from stopping its members
    with ExitStack() as stack:
        text = call.text("--data-dir")
        if "--data-dir" in call.options and not text:
            raise UsageError("--data-dir is empty")
        directory = Path(text or tempfile.mkdtemp(prefix="raftkv-dev-")).absolute()
        deletion = stack.enter_context(ExitStack())
        if not text:
            deletion.callback(shutil.rmtree, directory, ignore_errors=True)
        layout = choose_layout(call, directory)
        require_server("raftkv dev")
        inbox = stack.enter_context(
            SignalInbox([signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD, signal.SIGUSR1])
        )
        cluster = stack.enter_context(LocalCluster(layout, verbose=call.flag("--verbose")))
        cluster.start()
        announce(cluster)
        if watch(cluster, inbox, is_temporary=not text):
            return exit_codes.OK
        deletion.pop_all()  # the logs say why the members have exited, and the user did not ask to drop the data
        raise Failed(
            f"all members have ended; to start them again: raftkv dev --data-dir {shlex.quote(str(directory))}"
        )


def choose_layout(call: Call, directory: Path) -> Layout:
    """Returns the layout of the existing cluster in `directory`, or a new one.

    Raises Failed if the options contradict the existing one.
    """
    existing = load_layout(directory)
    if existing is not None:
        refuse_changes(call, existing)
        return existing
    count = call.number("--nodes", DEFAULT_MEMBER_COUNT)
    port = call.number("--port", DEFAULT_PORT)
    if port + 2 * count - 1 > LAST_PORT:
        raise UsageError(f"--port {port} is too high: {2 * count} consecutive ports are needed")
    name = call.text("--cluster-name", DEFAULT_CLUSTER_NAME)
    return Layout(directory, name, consecutive_ports(port, count) if port else free_ports(count))


def refuse_changes(call: Call, existing: Layout) -> None:
    """An existing cluster keeps its size, ports and name. Raises Failed if an option asks for something else."""
    facts = {
        "--nodes": len(existing.ports),
        "--port": existing.ports[0][0],
        "--cluster-name": existing.cluster_name,
    }
    for option, fact in facts.items():
        asked = call.options.get(option, fact)
        any_port = option == "--port" and asked == 0
        if asked != fact and not any_port:
            raise Failed(
                f"{option} is {asked}, but the cluster in {existing.directory} was created with {fact}; "
                "omit the option, or use another --data-dir"
            )


def announce(cluster: LocalCluster) -> None:
    for member in cluster.members.values():
        announce_member(member)


def announce_member(member: MemberProcess) -> None:
    place = member.place
    print_line(f"{place.name} pid={member.pid} client={place.client} peer={place.peer}")


def explain(cluster: LocalCluster, is_temporary: bool) -> None:
    """Lines for people. Programs expect just the member lines and `ready`."""
    clients = [member.place.client for member in cluster.members.values()]
    print_line(f"console: http://{clients[0]}")
    print_line(f"clients: export RAFTKV_ENDPOINTS={','.join(clients)}")
    if is_temporary:
        print_line("data: deleted at Ctrl-C; --data-dir DIR keeps it")


def watch(cluster: LocalCluster, inbox: SignalInbox, is_temporary: bool) -> bool:
    """Prints `ready`, then reports members that exit by themselves.

    Returns True after a stop signal, and False when no member is left. Raises Failed if the cluster does not start.
    """
    stop_signals = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
    interrupted = start_again = False

    def pause(seconds: float) -> bool:
        nonlocal interrupted, start_again
        received = inbox.wait(seconds)
        interrupted = interrupted or bool(received & stop_signals)
        start_again = signal.SIGUSR1 in received
        return interrupted

    if not cluster.wait_ready(READY_SECONDS_MAX, pause):
        if interrupted:
            return True
        crashed = cluster.take_deaths()
        for member in crashed:
            report_exit(member)
        reason = "a member ended" if crashed else f"not ready after {READY_SECONDS_MAX:g} s: {not_ready_text(cluster)}"
        raise Failed(f"the cluster did not start: {reason}")
    if is_interactive():
        explain(cluster, is_temporary)
    print_line("ready")
    while not pause(1.0):
        crashed = cluster.take_deaths()
        for member in crashed:
            report_exit(member)
        if start_again:
            for name in [name for name, member in cluster.members.items() if not member.running]:
                announce_member(cluster.start_member(name))
        if not any(member.running for member in cluster.members.values()):
            return False
        if crashed:
            sys.stderr.write(f"To start it again: kill -USR1 {os.getpid()}\n")
            sys.stderr.flush()
    return True


def not_ready_text(cluster: LocalCluster) -> str:
    ready = cluster.ready_names()
    return ", ".join(name for name in cluster.members if name not in ready)


def report_exit(member: MemberProcess) -> None:
    assert member.process is not None, "it was started"
    code = member.process.returncode
    ending = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
    sys.stderr.write(f"{member.place.name} {ending}; last lines of its log {member.place.log}:\n")
    sys.stderr.writelines(f"  {line}\n" for line in member.log_tail())
    sys.stderr.flush()


def print_line(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


VERB = Verb(
    description=(
        "Starts the members n1, n2, ... as child processes and prints `ready` when all can serve requests. "
        "Ctrl-C or SIGTERM stops them, and\n"
        "SIGUSR1 restarts those that have exited.\n"
        "If --data-dir has a cluster from an earlier run, that cluster is started again."
    ),
    run=run,
    uses_cluster=False,
    options=(
        Option(
            "--nodes",
            f"number of members, 1 to {MEMBER_COUNT_MAX} (default {DEFAULT_MEMBER_COUNT})",
            "N",
            convert=integer_at_least(1, MEMBER_COUNT_MAX),
        ),
        Option(
            "--port",
            f"client port of n1 (default {DEFAULT_PORT}); the other ports follow it; 0 selects free ports",
            "PORT",
            convert=integer_at_least(0, LAST_PORT),
        ),
        Option("--data-dir", "directory for data and logs (default: a temporary one, deleted at Ctrl-C)", "DIR"),
        Option("--cluster-name", f"name of the cluster (default {DEFAULT_CLUSTER_NAME})", "NAME", convert=cluster_name),
        Option("--verbose", "print the members' logs here instead of writing them to DIR/nX/log"),
    ),
    examples=(
        ("raftkv dev", "three members at 127.0.0.1:2379, 2381 and 2383, with temporary data"),
        ("raftkv dev --data-dir ~/raftkv-data --nodes 5", "five members that keep their data"),
        ("raftkv dev --port 0", "on free ports, for example beside another cluster"),
    ),
)
