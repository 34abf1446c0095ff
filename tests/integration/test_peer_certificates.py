"""The manual's ways to keep clients' certificates from the peer port, with its own commands, on real members."""

import re
import shutil
import subprocess
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest

import raftkv
from tests.support.in_process import run_in_process
from tests.support.openssl_setup import AUTHORITY, ISSUE, variables_for
from tests.support.runbook import block, section
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")]

HEADING = "Keep clients from the peer port"
WARNING = "trusts a CA that the client port trusts"


def shell(folder, commands):
    folder.mkdir(exist_ok=True)
    subprocess.run(["bash", "-ec", commands], cwd=folder, check=True, capture_output=True)


class Site:
    """Three members with certificates of openssl, and a folder of certificates for each."""

    def __init__(self, cluster, folder):
        self.cluster, self.folder = cluster, folder
        issue = (AUTHORITY + ISSUE).replace("rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-256")
        shell(folder / "first", issue.replace("n1 n2 n3", "n1 n2 n3 root"))
        shell(folder / "second", issue)
        self.tls = raftkv.Tls(*(str(folder / "first" / name) for name in ("ca.pem", "root.pem", "root-key.pem")))
        self.install("first", "")
        for node in cluster.nodes:
            node.environment.update(variables_for(folder / node.name))

    def install(self, authority, prefix):
        for node in self.cluster.nodes:
            (self.folder / node.name).mkdir(exist_ok=True)
            for source, target in (("ca", "ca"), (node.name, "cert"), (f"{node.name}-key", "key")):
                shutil.copy(
                    self.folder / authority / f"{source}.pem", self.folder / node.name / f"{prefix}{target}.pem"
                )

    def install_new_peer_files(self):
        members = [f"{node.name}=127.0.0.1:{2379 + 2 * i}:{2380 + 2 * i}" for i, node in enumerate(self.cluster.nodes)]
        self.run("cert", "init", *members, "--dir", str(self.folder / "tls"))
        for file in self.folder.glob("tls/members/*/peer-*.pem"):
            shutil.copy(file, self.folder / file.parent.name / file.name.replace("peer-", "new-"))

    def name_peer_files(self, prefix):
        for node in self.cluster.nodes:
            for setting, file in (("CERT", "cert"), ("KEY", "key"), ("TRUSTED_CA", "ca")):
                node.environment[f"RAFTKV_PEER_{setting}_FILE"] = str(self.folder / node.name / f"{prefix}{file}.pem")

    def run(self, *words):
        """Runs a command that must succeed, as the user root, and returns all that it prints."""
        done = self._ask(*words)
        assert done.returncode == 0, done
        return (done.stdout + done.stderr).decode()

    def _ask(self, *words):
        files = {"RAFTKV_CACERT": self.tls.ca_file, "RAFTKV_CERT": self.tls.cert_file, "RAFTKV_KEY": self.tls.key_file}
        return run_in_process(*words, environment={"RAFTKV_ENDPOINTS": self.cluster.endpoints, **files})

    def wait_healthy(self):
        wait_until(lambda: self._ask("health").returncode == 0, "all members to be ready", deadline_s=60)

    def start_with_users(self):
        """Returns what `auth enable` prints."""
        for node in self.cluster.nodes:
            node.start()
        self.wait_healthy()
        self.run("user", "add", "root:pw")
        self.run("user", "grant-role", "root", "root")
        return self.run("auth", "enable")

    def restart(self):
        for node in self.cluster.nodes:
            assert node.terminate() == 0
            node.start()
            self.wait_healthy()

    def on_each(self, commands):
        for node in self.cluster.nodes:
            shell(self.folder / node.name, commands)

    @contextmanager
    def serving(self):
        """A client writes throughout the block, and none of its writes may fail."""
        is_over = Event()

        def write():
            with raftkv.Client(self.cluster.endpoints, tls=self.tls, timeout=30) as kv:
                while not is_over.wait(0.05):
                    kv.put("a", "b")

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                yield
            finally:
                is_over.set()
            writer.result()

    def assert_user_is_no_peer(self):
        """n3 shows the certificate of the user root on its peer connections, and the others refuse it."""
        node = self.cluster["n3"]
        node.terminate()
        node.start(environment={"RAFTKV_PEER_CERT_FILE": self.tls.cert_file, "RAFTKV_PEER_KEY_FILE": self.tls.key_file})
        refusal = re.compile("is that of 'root', not of|TLS failed: .*(issuer|signature)")
        other = self.cluster["n1"].daemon
        wait_until(lambda: refusal.search(other.log_text()), "a refusal", deadline_s=60, seen=other.log_text)


@pytest.fixture
def site(make_cluster, tmp_path):
    return Site(make_cluster(), tmp_path)


def test_certificates_of_two_own_cas_admit_only_members(site):
    site.install("second", "peer-")
    assert site.start_with_users() == "OK\n"
    assert "peer port" not in site.run("doctor")
    site.assert_user_is_no_peer()


@pytest.mark.long
@pytest.mark.parametrize("repair", ["a second CA", "common names"])
def test_a_cluster_with_one_ca_is_repaired_while_it_serves(site, repair):
    site.name_peer_files("")
    assert f"n1, n2, n3 {WARNING}" in site.start_with_users()
    assert WARNING in site.run("doctor")
    site.cluster["n2"].daemon.wait_logged(WARNING)
    with site.serving():
        if repair == "common names":
            (names,) = tomllib.loads(block(HEADING, after="**One CA", page="tls")).values()
            for node in site.cluster.nodes:
                node.environment["RAFTKV_PEER_CERT_ALLOWED_CN"] = names
        else:
            trust_both, switch, remove_old = re.findall(r"```sh\n(.*?)```", section(HEADING, "tls"), re.DOTALL)
            site.install_new_peer_files()
            site.on_each(trust_both)
            site.name_peer_files("peer-")
            site.restart()
            site.on_each(switch)
            for node in site.cluster.nodes:
                node.daemon.wait_logged("certificates were reloaded")
            assert WARNING in site.run("doctor")
            site.on_each(remove_old)
            wait_until(lambda: WARNING not in site.run("doctor"), "the reload", deadline_s=60)
        site.restart()
    assert "peer port" not in site.run("doctor")
    site.assert_user_is_no_peer()
