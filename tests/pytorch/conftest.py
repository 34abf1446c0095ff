"""PyTorch against real members: without torch these tests skip and say how to get it."""

import os
import signal
import subprocess
from pathlib import Path
from typing import Iterator

import pytest

from raftkv_jepsen.machines.netns import NamespacesUnavailable
from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import raftkv_environment

from .agents import agent, shell  # noqa: F401 (fixtures)
from .programs import Start, torch_environment


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    ours = [item for item in items if Path(__file__).parent in item.path.parents]
    try:
        import torch.distributed  # noqa: F401
    except ImportError:
        for item in ours:
            item.add_marker(pytest.mark.skip(reason="torch is not installed: make test-torch"))


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    """Hosts of their own, for the tests of a file."""
    from .hosts import Site

    try:
        site = Site(tmp_path_factory.mktemp("hosts"))
    except NamespacesUnavailable as error:
        pytest.skip(f"no network namespaces: {error}")
    with site.network.entered():
        try:
            site.cluster.start()
            yield site
        finally:
            site.close()


@pytest.fixture
def site(shared_site):
    yield shared_site
    shared_site.end_processes()
    shared_site.mend()


@pytest.fixture
def end(tmp_path):
    """The file whose existence ends the workers."""
    return tmp_path / "end"


@pytest.fixture
def ports() -> Iterator[PortReservations]:
    """Ports for what a test starts."""
    taken = PortReservations()
    yield taken
    taken.close()


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts programs whose output goes to a file, and ends them with the test."""
    started: list[subprocess.Popen[str]] = []

    def run(*words: str, **environment: str) -> "subprocess.Popen[str]":
        path = tmp_path / f"{len(started)}.log"
        with path.open("w") as log:
            process = subprocess.Popen(
                words,
                env=raftkv_environment({**torch_environment(), **environment}),
                stdout=log,
                stderr=subprocess.STDOUT,
                text=True,
                start_new_session=True,
            )
        process.log = str(path)  # type: ignore[attr-defined]
        started.append(process)
        return process

    yield run
    for process in started:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.fixture
def fork(tmp_path):
    """As `start`, for a script or `torchrun`, without the seconds that an import of torch takes."""
    from .hosts import HostProcess

    started = []

    def run(*words, **environment):
        started.append(HostProcess(None, tmp_path / f"forked{len(started)}.log", words, environment))
        return started[-1]

    yield run
    for process in started:
        process.kill()
