"""Installs members on the rig with the commands of docs/kubernetes.md, "TLS and users"."""

from pathlib import Path

from tests.support.replay import PROJECT
from tests.support.runbook import block

from .rig.images import RAFTKV
from .rig.rig import Rig

IMAGE_OF_THE_PAGE = "registry.example.com/raftkv:TAG"
CLIENT_VARIABLES = ("RAFTKV_ENDPOINTS", "RAFTKV_CACERT", "RAFTKV_USER", "RAFTKV_PASSWORD")


def commands(after: str) -> str:
    """The block that follows these words in the section, with the rig's image."""
    return block("TLS and users", after=after, page="kubernetes").replace(IMAGE_OF_THE_PAGE, RAFTKV)


def run_script(rig: Rig, folder: Path, script: str) -> str:
    """Returns what the script prints. It must succeed."""
    return rig.run("bash", "-e", "-o", "pipefail", "-c", script, folder=folder)


def install_with_users(rig: Rig, folder: Path) -> dict[str, str]:
    """Installs the release raftkv in the new namespace raftkv, on the system node. Returns the variables of root.

    The commands run in `folder`, and leave the certificates there.
    """
    if not (folder / "deploy").exists():
        (folder / "deploy").symlink_to(PROJECT / "deploy")
    with rig.only_on_system_node():
        run_script(rig, folder, commands("First make a CA"))
        run_script(rig, folder, commands("Then install the chart"))
    values = run_script(rig, folder, f"{commands('A client in another pod')}printenv {' '.join(CLIENT_VARIABLES)}")
    return dict(zip(CLIENT_VARIABLES, values.splitlines(), strict=True))
