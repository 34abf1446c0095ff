"""The runbooks for systemd, word for word from the pages, on machines with a real systemd.

In the order of this file, on one cluster.
"""

import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Iterator

import pytest

from raftkv import __version__
from tests.support.lost_machines import LostMachines
from tests.support.runbook_commands import SystemdRunbook
from tests.support.runbook_shell import Shell
from tests.support.waiting import wait_until

from .machines import Machine, booted, places

pytestmark = pytest.mark.integration

MEMBERS = ("n1", "n2", "n3")
PHASE_S_MAX = 900  # four systems start, and one installs all packages
WAIT_SECONDS = 60.0
CRON_SECONDS = 90.0


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory, wheels: Path) -> Iterator[dict[str, Machine]]:
    """Three machines on which the page was followed, and a fourth that has only booted."""
    with booted(tmp_path_factory.mktemp("plain"), wheels) as machines:
        # Installing takes a minute: the others get a copy.
        machines["n1"].run(SystemdRunbook().install[0])
        for name in MEMBERS:
            set_up(machines[name], machines["n1"])
        yield machines


def set_up(machine: Machine, installed: Machine) -> None:
    """The page's installation with its configuration, in which the names and addresses of this machine are its own."""
    if machine is not installed:
        shutil.copytree(installed.opt, machine.opt, symlinks=True, dirs_exist_ok=True)
    configuration = SystemdRunbook().settings.replace('"n1"', f'"{machine.name}"')
    own_address = re.sub(r'^(listen\w* = ")10.0.0.1', rf"\g<1>{machine.address}", configuration, flags=re.MULTILINE)
    (machine.checkout / "raftkv.toml").write_text(own_address)
    for line in SystemdRunbook().install[1:]:
        machine.run(line)


def follow(machines: dict[str, Machine], lines: list[str]) -> None:
    """Runs each line where its comment says, or else on the first machine; again, until it says healthy, if the comment
    says so.
    """
    for line in lines:
        command, _, comment = line.partition(" #")
        for name in places(comment):
            if "until" in comment:
                wait_done(machines[name], command)
            else:
                machines[name].run(command)


def wait_done(machine: Machine, command: str) -> None:
    """Repeats the command until it succeeds."""
    wait_until(lambda: machine.ask(command).returncode == 0, command, deadline_s=WAIT_SECONDS, seen=machine.log)


def voters(machines: dict[str, Machine]) -> set[str]:
    listed = machines["n1"].run("raftkv member list")
    return {line.split()[0] for line in listed.splitlines() if re.search(r"\bvoter\b", line)}


def wait_voters(machines: dict[str, Machine], *names: str) -> None:
    wait_until(
        lambda: voters(machines) == set(names),
        f"{names} to vote",
        deadline_s=WAIT_SECONDS,
        interval_s=0.5,
        seen=lambda: machines["n1"].run("raftkv member list; raftkv status"),
    )


def test_install(machines: dict[str, Machine]) -> None:
    machines["n1"].run("raftkv put greeting hello")
    assert machines["n3"].run("raftkv get greeting") == "hello\n"
    for name in MEMBERS:
        assert machines[name].run("systemctl is-enabled raftkv; systemctl is-active raftkv") == "enabled\nactive\n"


def test_hourly_backups(machines: dict[str, Machine]) -> None:
    """By a real cron, which does not wait for the next hour here."""
    line = SystemdRunbook().crontab
    machines["n1"].run("mkdir /backup")
    machines["n1"].run("crontab -", given=line.replace("0 * * * *", "* * * * *"))
    saved = wait_until(
        lambda: machines["n1"].ask("ls /backup/*.rkv").stdout, "a backup", deadline_s=CRON_SECONDS, interval_s=1.0
    )
    machines["n1"].run("crontab -r")
    machines["n1"].run(f"raftkv snapshot status {saved.split()[0]}")


def test_grow_and_shrink(machines: dict[str, Machine]) -> None:
    set_up(machines["n4"], machines["n1"])
    wait_voters(machines, *MEMBERS, "n4")
    machines["n1"].run("raftkv member remove n4")
    wait_until(
        lambda: machines["n4"].ask("systemctl is-active raftkv").stdout == "inactive\n",  # not "failed"
        "the removed member to end",
        deadline_s=WAIT_SECONDS,
        seen=machines["n4"].log,
    )
    machines["n4"].run("systemctl disable raftkv")
    wait_voters(machines, *MEMBERS)


def test_replace_a_member(machines: dict[str, Machine]) -> None:
    *delete, let_in = SystemdRunbook().replace
    for command in delete:
        machines["n2"].run(command)
    machines["n1"].run(let_in)
    wait_voters(machines, *MEMBERS)
    assert machines["n1"].run("raftkv get greeting --endpoints 10.0.0.2:2379") == "hello\n"


@contextmanager
def first_member_replaced(machines: dict[str, Machine]) -> Iterator[None]:
    """The runbook for a restore, whose second step is the block. n2 and n3 return before they are emptied."""
    page = SystemdRunbook()
    stop, _, wait_healthy, join = page.restore
    lost = [machines[name] for name in MEMBERS[1:]]
    shell = Shell(machines["n1"].ask, lambda: "\n".join(machines[name].log() for name in MEMBERS))
    with LostMachines(shell, [f"{machines[name].address}:2379" for name in MEMBERS]) as clients:
        follow(machines, [stop])
        yield
        follow(machines, [wait_healthy])
        clients.check_return(lambda: [machine.run("systemctl start --no-block raftkv") for machine in lost])
        for machine in lost:
            machine.run(page.keep_out)
            assert machine.ask("systemctl is-enabled raftkv").stdout == "disabled\n"
        follow(machines, [join])
        for machine in lost:
            machine.run("systemctl enable raftkv")
        wait_voters(machines, *MEMBERS)


def test_restore_a_backup(machines: dict[str, Machine]) -> None:
    machines["n1"].run(
        "raftkv put saved 1; raftkv snapshot save backup.rkv --endpoints 10.0.0.2:2379; raftkv put saved wrong"
    )
    with first_member_replaced(machines):
        follow(machines, [SystemdRunbook().restore[1]])
    for name in MEMBERS:
        assert machines[name].run(f"raftkv get saved --endpoints {machines[name].address}:2379") == "1\n"


def test_recover_a_lost_quorum(machines: dict[str, Machine]) -> None:
    """As for a backup, with another command in the second step."""
    machines["n1"].run("raftkv put last 1")
    page = SystemdRunbook()
    with first_member_replaced(machines):
        machines["n1"].run(re.sub("^.*(?= && )", page.recover, page.restore[1]), given="n1\n")
    assert machines["n3"].run("raftkv get last --endpoints 10.0.0.3:2379") == "1\n"


def test_upgrade(machines: dict[str, Machine]) -> None:
    """The new checkout has another version."""
    upgrade, restart = SystemdRunbook().upgrade
    followers = [name for name in MEMBERS if name != leader(machines)]
    for name in MEMBERS:
        version = machines[name].checkout / "raftkv" / "__init__.py"
        version.write_text(version.read_text().replace(f'__version__ = "{__version__}"', '__version__ = "9.9.9"'))
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: machines[name].run(upgrade), MEMBERS))
    for name in (*followers, leader(machines)):
        machines[name].run(restart)
        wait_done(machines[name], f"raftkv health --endpoints {machines[name].address}:2379")
    assert machines["n1"].run("raftkv status").count("9.9.9") == 3


def test_a_data_directory_elsewhere(machines: dict[str, Machine]) -> None:
    """The unit may not write there until its setting says so, and the member says which."""
    machine = machines["n4"]
    machine.run("install -d -o raftkv -g raftkv -m 0700 /data/raftkv; rm -rf /var/lib/raftkv/*")
    machine.run("""sed -i 's,^data_dir.*,data_dir = "/data/raftkv",' /etc/raftkv/raftkv.toml""")
    machine.run("systemctl start --no-block raftkv")
    wait_until(
        lambda: SystemdRunbook.NOT_WRITABLE in machine.run("journalctl -u raftkv"),
        "the advice",
        deadline_s=WAIT_SECONDS,
        seen=machine.log,
    )
    machine.run("systemctl stop raftkv; sed -i 's,^#ReadWritePaths,ReadWritePaths,' /etc/systemd/system/raftkv.service")
    machine.run("systemctl daemon-reload; systemctl start --no-block raftkv")
    wait_until(lambda: machine.run("ls /data/raftkv"), "its files", deadline_s=WAIT_SECONDS, seen=machine.log)


def leader(machines: dict[str, Machine]) -> str:
    (name,) = re.findall(r"^(n\d)\b.*\bleader\b", machines["n1"].run("raftkv status"), re.MULTILINE)
    return str(name)
