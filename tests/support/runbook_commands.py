"""The commands that the tests of the runbooks take from the manual, for each platform.

Those tests need Docker or systemd. Making one of these objects needs neither, and fails if the manual has lost a step.
"""

import re

from tests.support.runbook import block, certificates, row, section


def inline(heading: str, start: str) -> str:
    """The only command in the prose of a section that begins with this pattern, on one line."""
    (command,) = re.findall(rf"`({start}[^`]*)`", section(heading))
    return " ".join(command.split())


class Runbook:
    """What all platforms have."""

    def __init__(self, platform: str, restore_after: str) -> None:
        self.restore = block("Restore a backup", after=restore_after).splitlines()
        self.replace = row("Replace a member", platform)
        self.recover = inline("A majority is lost for good", r"raftkv\s+recover ")
        assert len(self.restore) >= 4 and self.replace


class ComposeRunbook(Runbook):
    def __init__(self) -> None:
        super().__init__("compose", "Compose:")
        self.first_steps = block("Docker compose").splitlines()
        self.in_member = "docker compose exec n1"
        self.save = inline("Back up", "docker compose exec [^`]*snapshot save")
        self.grow = row("Add and remove members", "compose")[-2]
        self.remove = inline("Add and remove members", "docker compose rm ")
        self.upgrade = row("Upgrading", "compose")
        self.certificates = certificates(names="")
        self.tls_settings = block("TLS")
        assert (len(self.first_steps), len(self.upgrade)) == (3, 2)
        assert f"`{self.in_member} raftkv ...`" in section("Changing the members")


class KubernetesRunbook(Runbook):
    def __init__(self) -> None:
        super().__init__("Kubernetes", "Kubernetes, in a pod")
        self.choose_namespace = inline("Restore a backup", "kubectl config ")
        self.start = inline("Kustomize", "kubectl apply -k ")
        self.in_member = "kubectl exec raftkv-0 --"
        (self.grow,) = row("Add and remove members", "Kubernetes")
        assert f"`{self.in_member} raftkv ...`" in section("Changing the members")


class SystemdRunbook(Runbook):
    # The tests expect these texts in a log or an error.
    RELOADED = "certificates were reloaded"
    NEEDS_CERTIFICATE = "a client certificate"
    NOT_WRITABLE = "ReadWritePaths="

    def __init__(self) -> None:
        super().__init__("systemd", "systemd, as root")
        self.install = block("systemd").splitlines()
        self.settings = block("systemd", after="on the first of three machines")
        self.crontab = block("Back up", after="In a crontab")
        self.upgrade = row("Upgrading", "systemd")
        self.certificates = certificates(names=",IP:10.0.0.${n#n}")
        self.renew = block("Renewing", page="tls")
        assert len(self.upgrade) == 2
        assert "install `n4` and `n5` like the first" in section("Add and remove members")
