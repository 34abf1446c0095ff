"""The old version and this one, and a cluster to upgrade."""

import sys
import sysconfig
from pathlib import Path

import pytest

from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.process import RAFTKV

from . import old_version
from .version import Version

clusters_key = pytest.StashKey[list]()


@pytest.fixture(scope="session")
def new():
    """The version of this checkout."""
    return Version(Path(sysconfig.get_path("platlib")), sys.executable, RAFTKV)


@pytest.fixture(scope="session")
def old():
    """The version that the variable OLD names, installed."""
    return installed(old_version.wanted_commit())


def installed(commit):
    try:
        folder = old_version.install(commit)
    except old_version.NotInHistory as error:
        pytest.fail(str(error), pytrace=False)
    python, raftkv = str(folder / "bin" / "python"), str(folder / "bin" / "raftkv")
    packages = Path(sysconfig.get_path("platlib", vars={"platbase": str(folder)}))
    # With the PYTHONPATH of the tests, its processes would import the code of this checkout.
    version = Version(packages, python, (raftkv,), {"PYTHONPATH": ""})
    imported = Path(version.run(python, "-P", "-c", "import raftkv; print(raftkv.__file__)").strip())
    assert imported.is_relative_to(packages), f"the old version imports {imported}"
    return version


@pytest.fixture
def make_cluster(request):
    """Makes a cluster that is not started. All made end with the test."""
    made = request.node.stash[clusters_key] = []

    def make(**options):
        made.append(Cluster(ClusterOptions(has_short_segments=False, **options)))
        return made[-1]

    yield make
    for cluster in made:
        cluster.close()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed:
        for cluster in item.stash.get(clusters_key, ()):
            report.sections.append(("logs of the members", cluster.report()))
    return report
