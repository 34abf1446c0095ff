"""Three durable members of Debian's ZooKeeper, with its own defaults: the log is synced before a write is answered."""

import shutil
import socket
from pathlib import Path

from processes import HOST, BenchError, Member, free_ports

JAR = Path("/usr/share/java/zookeeper.jar")  # its manifest names the libraries that it needs


class ZooKeeperKind:
    """How to start ZooKeeper and how to ask it."""

    name = "zookeeper"

    def __init__(self) -> None:
        if not JAR.exists() or shutil.which("java") is None:
            raise BenchError("ZooKeeper is not installed: run tools/install_packages.sh zookeeper")
        self._election_ports: list[int] = []

    def command(self, member: Member, members: list[Member]) -> list[str]:
        """It also writes the member's configuration, which ZooKeeper reads only from files."""
        if not self._election_ports:
            self._election_ports = free_ports(len(members))
        settings = {
            "tickTime": 2000,
            "initLimit": 10,
            "syncLimit": 5,
            "dataDir": member.data_dir,
            "clientPortAddress": HOST,
            "clientPort": member.client_port,
            "admin.enableServer": "false",  # it would listen on port 8080 of all addresses
            "4lw.commands.whitelist": "srvr",
        }
        for number, (each, port) in enumerate(zip(members, self._election_ports, strict=False), 1):
            settings[f"server.{number}"] = f"{HOST}:{each.peer_port}:{port}"
        member.data_dir.mkdir(exist_ok=True)
        (member.data_dir / "myid").write_text(f"{members.index(member) + 1}\n")
        configuration = member.data_dir.with_suffix(".cfg")
        configuration.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        # A killed JVM would leave its file of performance data behind.
        options = ["-XX:-UsePerfData", "-cp", str(JAR)]
        return ["java", *options, "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(configuration)]

    def is_ready(self, member: Member) -> bool:
        return b"Mode: " in self._status(member)

    def leader_of(self, members: list[Member]) -> str | None:
        return next((member.name for member in members if b"Mode: leader" in self._status(member)), None)

    def _status(self, member: Member) -> bytes:
        try:
            with socket.create_connection((HOST, member.client_port), timeout=2.0) as connection:
                connection.sendall(b"srvr")
                with connection.makefile("rb") as answer:
                    return answer.read()
        except OSError:
            return b""
