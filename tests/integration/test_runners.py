"""A job means the same under each runner: one story, with the commands that a user types.

The short form has one member and a stand-in for Slurm. The real form has three members with TLS and users, and Slurm.
tests/kubernetes/test_dispatch.py tells the same story with pods.
"""

import os
import shutil
from contextlib import ExitStack

import pytest

from raftkv_jepsen.machines.process import log_tail
from tests.slurm.daemons import PROGRAMS, in_debian_13, running_slurm
from tests.support import instant_slurm, runners
from tests.support.job_story import tell_story

pytestmark = pytest.mark.integration

SHORT = ("work", "instant-slurm")
LOCALES = ("LC_CTYPE=C", "LC_CTYPE=C.UTF-8")
REAL = ("work-with-users", "slurm-22.05", "slurm-24.11")
# The imitation of Slurm starts an interpreter for each poll. That takes a whole core, which other tests do not leave.
INSTANT_SLURM = pytest.param("instant-slurm", marks=pytest.mark.crowd)


@pytest.fixture(params=["work", INSTANT_SLURM, *(pytest.param(name, marks=pytest.mark.long) for name in REAL)])
def site(request, make_cluster, tmp_path):
    """The user's shell, and the runner."""
    kind, cluster = request.param, make_cluster(size=1 if request.param in SHORT else 3)
    variables, prefix = {"RAFTKV_ENDPOINTS": cluster.endpoints}, ()
    with ExitStack() as stack:
        if kind.startswith("slurm"):
            if os.geteuid() or not all(map(shutil.which, PROGRAMS)):
                pytest.skip("needs root, and the package slurm-wlm")
            prefix = in_debian_13() if kind.endswith("24.11") else ()
            variables |= stack.enter_context(running_slurm(2, prefix)).variables
        elif kind == "instant-slurm":
            instant_slurm.install(tmp_path / "slurm")
            stack.callback(instant_slurm.kill_all, tmp_path / "slurm")
        if kind in SHORT:
            cluster.start()
        else:
            variables |= runners.start_with_users(cluster, tmp_path)
        login = runners.Login(tmp_path, stack, variables, prefix, path=[tmp_path / "slurm"])
        yield login, (runners.workers if kind.startswith("work") else runners.dispatcher)(login)
    print(log_tail(tmp_path / "runner.out"))


def test_the_story_of_a_job(site):
    tell_story(*site)


@pytest.mark.parametrize(
    "given", ["", *(pytest.param(f"LC_CTYPE={name}", marks=pytest.mark.long) for name in ("C", "C.UTF-8"))]
)
def test_a_command_has_the_locale_of_its_user(make_cluster, tmp_path, given):
    cluster = make_cluster(size=1).start()
    with ExitStack() as stack:
        login = runners.Login(tmp_path, stack, {"RAFTKV_ENDPOINTS": cluster.endpoints})
        said = login.run(f"""
            unset LANG LC_ALL LC_CTYPE PYTHONCOERCECLOCALE; export A=1 {given}
            raftkv lock x -- sh -c 'echo "<$LC_CTYPE>"'
            raftkv job submit --id a 'echo "<$LC_CTYPE>"' > /dev/null
            raftkv job work --logs logs --state-dir state --resources gpu=0 --idle-timeout 0.1
            cat logs/*/*
        """).stdout
    assert said.split() == [f"<{given.partition('=')[2]}>"] * 2
