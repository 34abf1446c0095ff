"""docs/tls.md for compose, word for word, through the life of a cluster."""

import os
import re
from subprocess import CalledProcessError, CompletedProcess

import pytest

from tests.support.runbook_commands import SecureComposeRunbook
from tests.support.secure_life import LOGINS, SecureLife, Shell

from .harness.compose import ComposeCluster

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give the keys to the containers' user")

PHASE_S_MAX = 900  # the first test may have to build the image


class ComposeLife(SecureLife):
    page: SecureComposeRunbook

    def __init__(self, cluster: ComposeCluster) -> None:
        super().__init__(SecureComposeRunbook(), Shell(self._execute, lambda: cluster.compose("logs", "--tail", "20")))
        self.cluster = cluster

    def _execute(self, script: str) -> CompletedProcess[str]:
        # The tests run as root, and the machine may lack sudo.
        script = 'sudo() { "$@"; }\n' + script.replace("PROJECT", self.cluster.project)
        try:
            return CompletedProcess(script, 0, self.cluster.type(script), "")
        except CalledProcessError as error:
            return CompletedProcess(script, error.returncode, error.stdout, error.stderr)

    def start(self, lines: list[str]) -> None:
        if not self.cluster.engine.is_private:
            lines = [re.sub(r"(?<=RAFTKV_ENDPOINTS=)\S+", self.cluster.endpoints(), line) for line in lines]
        self.own.type(*lines)

    def empty_n2(self, lines: list[str]) -> None:
        self.own.type(self.page.join_user, *lines)

    def restore(self) -> None:
        self.own.type(self.page.join_user, *self.page.restore)

    def renew(self) -> None:
        self.own.type(self.page.renew)

    def peer_address(self, member: str) -> str:
        addresses = '{{range .Containers}}{{.Name}} {{.IPv4Address}}{{"\\n"}}{{end}}'
        listed = self.cluster.engine.docker("network", "inspect", "--format", addresses, self.cluster.network)
        (host,) = re.findall(rf"{member}[-_]1 ([\d.]+)", listed)
        return f"{host}:2380"


@pytest.mark.parametrize("login", LOGINS)
def test_the_life_of_a_secure_cluster(built: ComposeCluster, login: str) -> None:
    try:
        ComposeLife(built).check(login)
        built.wait_healthy()
    finally:
        built.compose("down", "--volumes", "--timeout", "0")
        built.type("rm -rf tls docker-compose.override.yml backup.rkv")
