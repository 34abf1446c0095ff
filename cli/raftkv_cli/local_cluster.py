"""A local cluster of child processes: starts, signals, restarts and stops its members.

`raftkv dev` and the examples use it. The members are ordinary `raftkv serve` processes, except that they exit with
their parent (parent_death.py). Each has its own process group, so that Ctrl-C reaches only this process, which then
stops the members.
"""

import errno
import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Callable, NamedTuple, Sequence

from raftkv.client.sansio.endpoints import split_address
from raftkv.server.transport.addresses import LISTENING_SOCKET
from raftkv_cli import parent_death
from raftkv_cli.connection.probe import probe
from raftkv_cli.spec import Failed

LAYOUT_FILE = "cluster.json"
HOST = "127.0.0.1"
FREE_PORTS = (44_000, 49_152) if sys.platform == "darwin" else (61_000, 65_536)
"""A range outside the ephemeral ports, which the kernel assigns to outgoing connections and to binds to port 0."""
LOG_TAIL_LINES = 12
LOG_TAIL_BYTES = 16 * 1024
GRACE_SECONDS = 10.0
BACKLOG = 1024
MEMBER_VARIABLES = frozenset(
    f"RAFTKV_{name}"
    for name in ("NAME", "DATA_DIR", "LISTEN", "LISTEN_PEER", "ADVERTISE", "ADVERTISE_PEER", "INITIAL_CLUSTER", "JOIN")
)


class MemberPlace(NamedTuple):
    """Addresses and files of one member."""

    name: str
    client: str
    peer: str
    data_dir: Path
    log: Path


class Layout(NamedTuple):
    """All that is needed to start the cluster again. It is stored as `cluster.json` in the directory of the cluster."""

    directory: Path
    cluster_name: str
    ports: tuple[tuple[int, int], ...]
    """(client port, peer port) of n1, n2, ..."""

    @property
    def places(self) -> tuple[MemberPlace, ...]:
        return tuple(
            MemberPlace(
                f"n{number}",
                f"{HOST}:{client_port}",
                f"{HOST}:{peer_port}",
                self.directory / f"n{number}" / "data",
                self.directory / f"n{number}" / "log",
            )
            for number, (client_port, peer_port) in enumerate(self.ports, 1)
        )

    @property
    def endpoints(self) -> tuple[str, ...]:
        return tuple(place.client for place in self.places)

    def save(self) -> None:
        """Writes the file atomically."""
        self.directory.mkdir(parents=True, exist_ok=True)
        document = {"cluster_name": self.cluster_name, "ports": self.ports}
        temporary = self.directory / f"{LAYOUT_FILE}.new"
        temporary.write_text(json.dumps(document) + "\n", encoding="utf-8")
        temporary.replace(self.directory / LAYOUT_FILE)


def load_layout(directory: Path) -> Layout | None:
    """Loads the layout of the cluster in `directory`.

    Returns None if the directory is empty or missing. Raises Failed if it has other content.
    """
    try:
        document = json.loads((directory / LAYOUT_FILE).read_text(encoding="utf-8"))
        ports = tuple((int(client_port), int(peer_port)) for client_port, peer_port in document["ports"])
        return Layout(directory, str(document["cluster_name"]), ports)
    except FileNotFoundError:
        if directory.exists() and any(entry.name != "lost+found" for entry in directory.iterdir()):
            raise Failed(f"{directory} is not empty and has no {LAYOUT_FILE}: not a directory of raftkv dev") from None
        return None
    except (ValueError, KeyError, TypeError) as error:
        raise Failed(f"{directory / LAYOUT_FILE} is damaged: {error}") from None


def consecutive_ports(first_port: int, member_count: int) -> tuple[tuple[int, int], ...]:
    """Returns (client port, peer port) pairs in sequence: P and P+1 for n1, P+2 and P+3 for n2, and so on."""
    return tuple((first_port + 2 * number, first_port + 2 * number + 1) for number in range(member_count))


def free_ports(member_count: int) -> tuple[tuple[int, int], ...]:
    """Returns unused ports. All sockets stay open until every port is chosen, so that the ports differ.

    The ports come from outside the kernel's ephemeral range. Otherwise a program that asks for any free port could be
    given one of them before the member listens on it.
    """
    sockets: list[socket.socket] = []
    while len(sockets) < 2 * member_count:
        try:
            sockets.append(socket.create_server((HOST, random.randrange(*FREE_PORTS))))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    numbers = [int(bound.getsockname()[1]) for bound in sockets]
    for bound in sockets:
        bound.close()
    return tuple(zip(numbers[::2], numbers[1::2], strict=True))


def listen_for_clients(layout: Layout) -> dict[str, socket.socket]:
    """Opens the client port of each member, and returns the listening sockets by member name.

    Clients then wait for a member that is still starting, instead of being refused. Raises Failed if a client or peer
    port is in use, which the member itself would report only in its log.
    """
    listening: dict[str, socket.socket] = {}
    for place in layout.places:
        for role, endpoint in (("client", place.client), ("peer", place.peer)):
            try:
                listening[role + place.name] = socket.create_server(split_address(endpoint), backlog=BACKLOG)
            except OSError as error:
                for opened in listening.values():
                    opened.close()
                text = (os.strerror(error.errno) if error.errno else str(error)).lower()
                is_known = (layout.directory / LAYOUT_FILE).exists()
                if is_known:
                    advice = "does this cluster run already?"
                elif role == "client":
                    advice = f"if a cluster runs there, use it with --endpoints {endpoint}; or choose another --port"
                else:
                    advice = "choose another --port"
                raise Failed(f"{endpoint}, the {role} port of {place.name}: {text}; {advice}") from None
        listening.pop("peer" + place.name).close()
    return {place.name: listening["client" + place.name] for place in layout.places}


class MemberProcess:
    """One member and its process, if it was started."""

    __slots__ = ("expected_to_run", "place", "process")

    def __init__(self, place: MemberPlace) -> None:
        self.place = place
        self.process: subprocess.Popen[bytes] | None = None
        self.expected_to_run = False

    @property
    def pid(self) -> int:
        return self.process.pid if self.process else 0

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def log_tail(self) -> list[str]:
        """Returns the last lines of the member's log."""
        try:
            with self.place.log.open("rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
                return log.read().decode("utf-8", "replace").splitlines()[-LOG_TAIL_LINES:]
        except OSError:
            return []


class LocalCluster:
    """The members as processes. Leaving the `with` block stops them all."""

    def __init__(self, layout: Layout, *, verbose: bool = False, serve_options: Sequence[str] = ()) -> None:
        self.layout = layout
        self.members = {place.name: MemberProcess(place) for place in layout.places}
        self._verbose = verbose
        self._serve_options = tuple(serve_options)

    def __enter__(self) -> "LocalCluster":
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Starts every member that is not running. Raises Failed if a port is in use."""
        is_running = any(member.running for member in self.members.values())
        listening = {} if is_running else listen_for_clients(self.layout)
        self.layout.save()
        for name, member in self.members.items():
            if not member.running:
                self.start_member(name, listening.get(name))

    def start_member(self, name: str, listening: socket.socket | None = None) -> MemberProcess:
        """Starts one member with its existing data, if any. It inherits `listening`, if given, as its client socket."""
        member = self.members[name]
        assert not member.running, f"{name} is already running"
        member.place.data_dir.mkdir(parents=True, exist_ok=True)
        environment = {**inherited_environment(), **parent_death.environment()}
        descriptors = () if listening is None else (listening.fileno(),)
        if listening is not None:
            environment[LISTENING_SOCKET] = str(listening.fileno())
        with member.place.log.open("ab") as log:
            member.process = subprocess.Popen(
                self.serve_command(member.place),
                stdin=subprocess.DEVNULL,
                stdout=None if self._verbose else log,
                stderr=None if self._verbose else log,
                env=environment,
                process_group=0,
                pass_fds=descriptors,
            )
        if listening is not None:
            listening.close()  # keep no copy of the socket, so that clients are refused once the member exits
        member.expected_to_run = True
        return member

    def serve_command(self, place: MemberPlace) -> list[str]:
        initial_cluster = ",".join(f"{other.name}={other.peer}" for other in self.layout.places)
        return [
            *(sys.executable, "-P", "-m", "raftkv_cli", "serve"),  # -P: do not import from the working directory
            *("--name", place.name),
            *("--data-dir", str(place.data_dir)),
            *("--listen", place.client),
            *("--listen-peer", place.peer),
            *("--initial-cluster", initial_cluster),
            *("--cluster-name", self.layout.cluster_name),
            "--allow-insecure-peers",  # they all use the loopback address
            *self._serve_options,
        ]

    def signal_member(self, name: str, number: signal.Signals) -> None:
        """Sends a signal to a running member. After SIGKILL, returns when the process has exited."""
        member = self.members[name]
        assert member.process is not None, f"{name} was never started"
        if number in (signal.SIGKILL, signal.SIGTERM):
            member.expected_to_run = False
        member.process.send_signal(number)
        if number == signal.SIGKILL:
            member.process.wait()

    def take_deaths(self) -> list[MemberProcess]:
        """Returns the members that exited without being stopped. Each is returned once."""
        crashed = [member for member in self.members.values() if member.expected_to_run and not member.running]
        for member in crashed:
            member.expected_to_run = False
        return crashed

    def ready_names(self, timeout_seconds: float = 0.5) -> list[str]:
        """Returns the members whose /readyz reports ready."""
        running = [member.place for member in self.members.values() if member.running]
        return [place.name for place in running if probe(place.client, "/readyz", timeout_seconds).ok]

    def wait_ready(self, timeout_seconds: float, pause: Callable[[float], Any] = time.sleep) -> bool:
        """Waits until every member is ready.

        Returns False if one exited, the time ran out or `pause` returned a true value.
        """
        deadline = time.monotonic() + timeout_seconds
        while time.monotonic() < deadline:
            if not all(member.running for member in self.members.values()):
                return False
            if all(probe(member.place.client, "/readyz", 0.5).ok for member in self.members.values()):
                return True
            if pause(0.05):
                return False
        return False

    def stop(self, grace_seconds: float = GRACE_SECONDS) -> None:
        """Sends SIGTERM to all members, and SIGKILL to those that still run after `grace_seconds`.

        Returns when all have exited.
        """
        running = [member for member in self.members.values() if member.running]
        for member in running:
            member.expected_to_run = False
            assert member.process is not None
            member.process.send_signal(signal.SIGTERM)
            member.process.send_signal(signal.SIGCONT)  # a suspended member handles SIGTERM only after SIGCONT
        deadline = time.monotonic() + grace_seconds
        for member in running:
            assert member.process is not None
            try:
                member.process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                member.process.kill()
                member.process.wait()
        assert not any(member.running for member in self.members.values()), "no process is left behind"


def inherited_environment() -> dict[str, str]:
    """Returns the environment for members: without the settings that must differ between members."""
    return {name: value for name, value in os.environ.items() if name not in MEMBER_VARIABLES}
