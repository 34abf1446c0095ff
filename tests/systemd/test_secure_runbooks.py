"""docs/tls.md for systemd, word for word, through the life of a cluster. The operator's own machine is n4."""

import shutil
from pathlib import Path
from typing import Iterator, Sequence

import pytest

from tests.support.lost_machines import LostMachines
from tests.support.runbook_commands import SecureSystemdRunbook
from tests.support.runbook_shell import Shell
from tests.support.secure_life import LOGINS, MEMBERS, SecureLife

from .machines import Machine, booted, places

pytestmark = pytest.mark.integration

PHASE_S_MAX = 2100  # four systems start, two install packages, and the cluster is restored four times
UNINSTALL = """
systemctl disable --now raftkv || true
userdel raftkv || true
rm -rf /etc/raftkv /var/lib/raftkv n? backup.rkv tls retired
"""


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory, wheels: Path) -> Iterator[dict[str, Machine]]:
    """Machines with the packages. Only the operator's has the extra `cert`."""
    page = SecureSystemdRunbook()
    with booted(tmp_path_factory.mktemp("secure"), wheels) as machines:
        # Installing is slow, so the others get a copy.
        machines["n1"].run(page.install[0])
        for name in ("n2", "n3", "n4"):
            shutil.copytree(machines["n1"].opt, machines[name].opt, symlinks=True, dirs_exist_ok=True)
        machines["n4"].run(f"/opt/raftkv/bin/{page.install_tools} && {page.install[1]}")
        yield machines


class SystemdLife(SecureLife):
    page: SecureSystemdRunbook

    def __init__(self, machines: dict[str, Machine]) -> None:
        self.machines = machines
        self.hosts = {name: machine.address for name, machine in machines.items()}
        self.shells = {name: Shell(machine.ask, self._logs) for name, machine in machines.items()}
        super().__init__(SecureSystemdRunbook(), self.shells["n4"])

    def _logs(self) -> str:
        return "\n".join(self.machines[name].log() for name in self.members)

    def _install_folders(self, *lines: str, only: Sequence[str] = ()) -> None:
        for name in only or self.members:
            shutil.copytree(self.machines["n4"].checkout / "tls/members" / name, self.machines[name].checkout / name)
            self.shells[name].type(*(line.replace("n1", name) for line in lines))

    def _give_login(self, name: str) -> None:
        self.shells[name].type(f"sed -i -e '1i {self.page.join_user.strip()}' -e /^join_user/d /etc/raftkv/raftkv.toml")

    def start(self, lines: list[str]) -> None:
        self.own.type(*lines)
        self._install_folders(*self.page.install[1:])

    def empty_n2(self, lines: list[str]) -> None:
        self._give_login("n2")
        self.shells["n2"].type(*lines)

    def restore(self, lost: LostMachines) -> None:
        shutil.copy(self.machines["n4"].checkout / "backup.rkv", self.machines["n1"].checkout)
        self._give_login("n3")  # n2 has had it since it was replaced
        for name in MEMBERS:  # n4 has the variables of the operator
            self.shells[name].type(self.page.member_variables)
        for line in self.page.restore:
            if line == self.page.restore[-1]:
                lost.check_return(lambda: self._on_others("systemctl start --no-block raftkv"))
                self._on_others(self.page.keep_out)
            names = places(line)
            for name in (*names, *self.members[3:]) if "n3" in names else names:
                self.shells[name].type(line.replace("10.0.0.1", self.hosts["n1"]))

    def _on_others(self, line: str) -> None:
        for name in self.members[1:]:
            self.shells[name].type(line)

    def renew(self, line: str = "") -> None:
        self.own.type(line or self.page.renew)
        self._install_folders(self.page.install_renewed)

    def distribute_cas(self) -> None:
        self._install_folders(self.page.install_cas)

    def move_n1(self) -> None:
        self.hosts["n1"] = "10.0.0.9"
        self.shells["n1"].type("ip address replace 10.0.0.9/24 dev $(ip -o address show to 10.0.0.1 | cut -d' ' -f2)")
        self.own.type(self.page.prepare_move, self.page.prepare_move)
        self._install_folders(self.page.install_renewed, only=["n1"])
        self._export_endpoints()
        for name in places(self.page.move):
            self.shells[name].type(self.page.move)
            self.own.type("raftkv health  # until it passes")

    def add_n4(self) -> None:
        *install, start = self.page.install[2:]
        self.own.type(self.page.add_member)
        self._install_folders(*install, only=["n4"])
        self._give_login("n4")
        self.own.type(start)
        self._export_endpoints()

    def _export_endpoints(self) -> None:
        self.own.type("export RAFTKV_ENDPOINTS=" + ",".join(f"{self.hosts[name]}:2379" for name in self.members))

    def peer_address(self, member: str) -> str:
        return f"{self.hosts[member]}:2380"


@pytest.mark.parametrize("login", LOGINS)
def test_the_life_of_a_secure_cluster(machines: dict[str, Machine], login: str) -> None:
    try:
        SystemdLife(machines).check(login)
    finally:
        for machine in machines.values():
            machine.run(UNINSTALL)
        for name in MEMBERS:
            machines[name].run("rm -f /usr/local/bin/raftkv")
