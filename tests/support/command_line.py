"""Runs the command line in this process, against a cluster in memory."""

import io
import json
from typing import Any, Callable, NamedTuple

import pytest

import raftkv
from raftkv_cli.main import main
from tests.support.recording_cluster import Cluster


class Result(NamedTuple):
    """What one command line did."""

    code: int
    stdout: bytes
    stderr: str

    @property
    def document(self) -> Any:
        return json.loads(self.stdout)


RunCli = Callable[..., Result]


@pytest.fixture
def recording_cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """The store behind every client that the command line opens in this test."""
    made = Cluster()
    monkeypatch.setattr(raftkv, "Client", made.open, raising=False)
    return made


@pytest.fixture
def cli(capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch) -> RunCli:
    """Runs one command line; standard input holds `stdin`."""

    def run(*words: str, stdin: bytes = b"") -> Result:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        code = main(words)
        captured = capfdbinary.readouterr()
        return Result(code, captured.out, captured.err.decode())

    return run


@pytest.fixture
def bad_usage(cli: RunCli, recording_cluster: Cluster) -> Callable[..., str]:
    """Runs a command line that has to be refused: exit code 2, one line, no request. Returns the line."""

    def run(*words: str) -> str:
        code, stdout, stderr = cli(*words)
        assert (code, stdout, recording_cluster.asked) == (2, b"", []), (words, stderr)
        assert stderr.startswith("raftkv") and len(stderr.splitlines()) == 1, stderr
        return stderr

    return run
