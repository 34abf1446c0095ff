"""The life of the cluster of docs/tls.md: start, backup, a replaced member, restore and renewal.
Then an address, the members and the CAs change, and a renewal and a restore follow each change.

The steps on the operator's machine and all checks are here. Compose and systemd each add their own steps.
"""

import json
import shlex
from abc import ABC, abstractmethod

from tests.support.lost_machines import LostMachines
from tests.support.runbook_commands import SecureRunbook
from tests.support.runbook_shell import WAIT_SECONDS, Shell
from tests.support.waiting import wait_until

MEMBERS = ("n1", "n2", "n3")
LOGINS = ("passwords", "certificates")
PASSWORD = "PASSWORD"  # as on the page


class SecureLife(ABC):
    """`own` is the shell on the operator's machine."""

    def __init__(self, page: SecureRunbook, own: Shell) -> None:
        self.page, self.own = page, own
        self.members = list(MEMBERS)

    @abstractmethod
    def start(self, lines: list[str]) -> None:
        """Types these lines, which follow `cert init`, and starts the members."""

    @abstractmethod
    def empty_n2(self, lines: list[str]) -> None:
        """Gives n2 the login to join with, and types these lines, which delete its data."""

    @abstractmethod
    def restore(self, lost: LostMachines) -> None:
        """Restores the operator's backup.rkv. The other members return before they are emptied."""

    @abstractmethod
    def renew(self, line: str = "") -> None:
        """Renews all certificates, with this line or the usual one, and installs them."""

    @abstractmethod
    def distribute_cas(self) -> None:
        """Gives the members their files after a step of the change of CAs."""

    @abstractmethod
    def move_n1(self) -> None:
        """Gives n1 another address."""

    @abstractmethod
    def add_n4(self) -> None:
        """Makes the folder of n4, and starts it."""

    @abstractmethod
    def peer_address(self, member: str) -> str:
        """Where the operator's machine reaches the member's peer port."""

    def check(self, login: str) -> None:
        self._set_up(login)
        self._assert_secure(login)
        self.own.type("raftkv put saved 1", self.page.save)

        # The renewal comes first, so that the members then join with renewed certificates.
        self._renew()

        *delete, let_in = self.page.replace
        old_id = self._voters()["n2"]
        self.empty_n2(delete)
        self.own.type(let_in)
        self._wait_intact()
        assert self._voters()["n2"] != old_id

        self._restore(login)
        assert self.own.type("find . -name backup.rkv -printf '%p %m'") == "./backup.rkv 600"

        for change in (self._change_addresses, self._add_member, self._change_cas):
            change()
            self._wait_intact()
            self._renew()
            self._restore(login)
        self._assert_only_current_cas(login)
        if login == "certificates":
            self._assert_ann_can_leave()

    def _renew(self, line: str = "") -> None:
        before = self._served()
        self.renew(line)
        self.own.wait(lambda: not before & self._served(), "new certificates on all ports")
        self._wait_intact()

    def _restore(self, login: str) -> None:
        self.own.type("raftkv put saved wrong")
        with LostMachines(self.own, self._endpoints()) as lost:
            self.restore(lost)
            self._wait_intact()
        self._assert_secure(login)

    def _change_addresses(self) -> None:
        self._renew(self.page.add_host)
        self.move_n1()

    def _add_member(self) -> None:
        self.members.append("n4")
        self.add_n4()

    def _change_cas(self) -> None:
        self.own.type("cp -a tls retired", self.page.new_cas)
        *repeatable, last = self.page.change_cas
        for step in repeatable:
            assert self.own.ask(last).returncode != 0, "the last step ran too early"
            self.own.type(step, step)
            self.distribute_cas()
            self._wait_intact()
        self.own.wait(lambda: self.own.ask(last).returncode == 0, "all members to use the new certificates")
        self.own.ask(last)
        self.distribute_cas()

    def _assert_only_current_cas(self, login: str) -> None:
        def connects(address: str, options: str) -> bool:
            # With TLS 1.3, the client's handshake would end before the member has checked the certificate.
            line = f"openssl s_client -tls1_2 -verify_return_error -connect {address} {options} </dev/null"
            return self.own.ask(line).returncode == 0

        def pair(start: str) -> str:
            return f"-cert {start}cert.pem -key {start}key.pem"

        for folder, is_current in (("tls", True), ("retired", False)):
            for address in map(self.peer_address, self.members):
                options = f"-CAfile tls/ca/peer.pem {pair(f'{folder}/members/n2/peer-')}"
                assert connects(address, options) == is_current, (folder, address)
            for address in self._endpoints():
                options = f"-CAfile {folder}/ca.pem -verify_hostname kv.example {pair('tls/members/n2/')}"
                assert connects(address, options) == is_current, (folder, address)
                if login == "certificates":
                    options = f"-CAfile tls/ca.pem {pair(f'{folder}/users/root/')}"
                    assert connects(address, options) == is_current, (folder, address)

    def _assert_ann_can_leave(self) -> None:
        read = "RAFTKV_CERT=tls/users/ann/cert.pem RAFTKV_KEY=tls/users/ann/key.pem raftkv get saved"
        self.own.type("raftkv user grant-role ann root", read, self.page.leave)
        assert self.own.ask(read).returncode == 1

    def _set_up(self, login: str) -> None:
        init, *start = self.page.start
        wait, enable, name_user, doctor = self.page.enable_users
        if login == "certificates":
            self.own.type(f"{init} {self.page.certificates_option}")
            self.start(start)
            self.own.type(*self.page.own_certificate)
        else:
            self.own.type(init)
            self.start(start)
        self.own.type(f"timeout --foreground {WAIT_SECONDS} sh -c {shlex.quote(wait)}")
        shown = self.own.type(f"echo {PASSWORD} | {enable}")
        assert shown.split() == ["OK"] * 3, shown
        if login == "certificates":
            self.own.type(*self.page.further_user)
        else:
            self.own.type(name_user, f"export RAFTKV_PASSWORD={PASSWORD}")
        self.own.type(doctor)
        self._wait_no_findings()

    def _assert_secure(self, login: str) -> None:
        nobody = "RAFTKV_USER= RAFTKV_PASSWORD= RAFTKV_CERT= RAFTKV_KEY="
        refusals = {nobody: "user"}
        if login == "certificates":
            ann = "RAFTKV_CERT=tls/users/ann/cert.pem RAFTKV_KEY=tls/users/ann/key.pem"
            refusals = {nobody: "certificate", ann: "permission_denied"}
        for variables, reason in refusals.items():
            done = self.own.ask(f"{variables} raftkv put saved wrong")
            assert done.returncode != 0 and reason in done.stdout + done.stderr, done

    def _endpoints(self) -> list[str]:
        return self.own.type("printenv RAFTKV_ENDPOINTS").strip().split(",")

    def _served(self) -> set[str]:
        """The serial numbers of the certificates on all ports."""
        ask = "(openssl s_client -connect {} </dev/null 2>/dev/null || true) | openssl x509 -noout -serial"
        addresses = [*self._endpoints(), *map(self.peer_address, self.members)]
        serials = set(self.own.type("\n".join(map(ask.format, addresses))).split())
        assert len(serials) == 2 * len(self.members)
        return serials

    def _voters(self) -> dict[str, int]:
        done = self.own.ask("raftkv member list -o json")
        return (
            {}
            if done.returncode
            else {row["name"]: row["id"] for row in json.loads(done.stdout) if row["role"] == "voter"}
        )

    def _wait_no_findings(self) -> None:
        def findings() -> list[object]:
            found = json.loads(self.own.ask("raftkv doctor -o json").stdout)
            # The notice of an even number is right once n4 has been added.
            return [each for each in found if not ("n4" in self.members and each["text"].startswith("4 voters "))]

        wait_until(lambda: not findings(), "no findings", deadline_s=WAIT_SECONDS, interval_s=1.0, seen=findings)

    def _wait_intact(self) -> None:
        self.own.wait(lambda: set(self._voters()) == set(self.members), "all members to vote")
        self._wait_no_findings()
        for endpoint in self._endpoints():
            assert self.own.type(f"raftkv get saved --endpoints {endpoint}") == "1\n"
