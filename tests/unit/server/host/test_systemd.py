"""Notifications to systemd."""

import socket
from pathlib import Path

import pytest

from raftkv.server.host.systemd import notify
from tests.support.systems import needs_linux


@needs_linux("abstract sockets")
def test_the_state_is_sent_to_the_socket_of_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    abstract = f"@{tmp_path}/notify"
    for address, bound in ((str(tmp_path / "notify"), str(tmp_path / "notify")), (abstract, f"\0{abstract[1:]}")):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
            listening.bind(bound)
            monkeypatch.setenv("NOTIFY_SOCKET", address)
            notify("READY=1")
            assert listening.recv(100) == b"READY=1"


def test_without_systemd_nothing_happens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    notify("READY=1")
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "gone"))
    notify("READY=1")
