"""The data that earlier releases have stored, and members of this version on it."""

import lzma
import shutil
import tarfile
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Callable, Iterator

import pytest

from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions, Place

from . import common

FORMATS = sorted(Path(__file__).parent.glob("format-*"))
LAST_FORMAT = "format-3-v0.10"
CI_FORMATS = ("format-1", "format-3-v0.4", LAST_FORMAT)
"""The first release with format 1, the first with formats 2 and 3, and the last one. The release check opens all."""
QUICK_REFUSAL = {"RAFTKV_LIMITS_LOGIN_REFUSAL_MS": "1"}  # by default a wrong password is refused after one second
ALONE = {**QUICK_REFUSAL, "RAFTKV_ELECTION_TIMEOUT_MS": "300"}  # a cluster of one member elects it after this time
cluster_key = pytest.StashKey[Cluster]()


def folders_with(name: str, marks: Callable[[Path], list[pytest.MarkDecorator]] = lambda path: []) -> list[Any]:
    """The folders that have this file, as parameters of a test."""
    return [
        pytest.param(path, id=path.name, marks=marks(path) if path.name in CI_FORMATS else [pytest.mark.long])
        for path in FORMATS
        if (path / name).exists()
    ]


def unpack(archive: Path, target: Path) -> None:
    """The archive's files. `TarFile.extractall` has other arguments in each supported version of Python."""
    target.mkdir(exist_ok=True)
    with lzma.open(archive) as data, tarfile.open(fileobj=data) as tar:
        for entry in tar:
            path = target / entry.name
            if entry.isdir():
                path.mkdir(parents=True, exist_ok=True, mode=0o700)
            else:
                source = tar.extractfile(entry)
                assert source is not None, f"{entry.name} is neither a file nor a directory"
                with path.open("wb") as file:
                    shutil.copyfileobj(source, file, 1 << 20)


@dataclass(frozen=True)
class Opened:
    """A cluster on stored data, and the answers of the release that wrote the data."""

    cluster: Cluster
    expected: dict[str, Any]
    started_s: float


@contextmanager
def stored_cluster(
    archive: Path, environment: dict[str, str], request: pytest.FixtureRequest, size: int = 3
) -> Iterator[Cluster]:
    """Members on their stored data, not started. A test that fails shows their logs."""
    places = [
        Place(f"{common.HOST}:{common.CLIENT_PORTS[name]}", f"{common.HOST}:{common.PEER_PORTS[name]}")
        for name in ("n1", "n2", "n3")[:size]
    ]
    with Cluster(ClusterOptions(cluster_name=common.CLUSTER_NAME, places=places, environment=environment)) as cluster:
        request.node.getparent(pytest.Module).stash[cluster_key] = cluster
        unpack(archive, cluster.directory)
        yield cluster
