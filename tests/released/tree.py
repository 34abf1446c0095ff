"""Builds a folder like the checkout, with the last release's tests, examples and manual, and today's product."""

import shutil
import subprocess

from tests.upgrade.old_version import REPOSITORY, git

OF_THE_RELEASE = ("tests/contract", "examples", "docs", "README.md")
OF_TODAY = ("raftkv", "cli", "jepsen-like", "pyproject.toml")
SUPPORT = "tests/contract/support.py"


class NoRelease(Exception):
    """Git cannot supply the release's files. The message says why and what to do."""


def build_tree(commit, folder):
    """Raises NoRelease."""
    try:
        archive = git("archive", commit, *OF_THE_RELEASE)
    except FileNotFoundError:
        raise NoRelease(f"the tests of release {commit} come from git, which is not installed") from None
    if archive.returncode:
        raise NoRelease(
            f"git cannot supply the tests of release {commit} ({archive.stderr.decode().strip()}): use a clone with its"
            " history, and run `git fetch --unshallow` in a shallow one"
        )
    # Today's other tests are there for the support module. They are copies, because they find the manual by their path.
    shutil.copytree(REPOSITORY / "tests", folder / "tests", ignore=shutil.ignore_patterns("contract", "__pycache__"))
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    shutil.copy(REPOSITORY / SUPPORT, folder / SUPPORT)
    for name in OF_TODAY:
        (folder / name).symlink_to(REPOSITORY / name)
