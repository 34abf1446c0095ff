"""Certificates, and fake members behind TLS."""

import asyncio
import contextlib
import os
import ssl
import threading
from pathlib import Path

import pytest
import trustme

from tests.support.fakeserver import FakeCluster


class Forge:
    """A CA and certificates of it, in files."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ca = trustme.CA()
        self.ca_file = str(folder / "ca.pem")
        self.ca.cert_pem.write_to_path(self.ca_file)

    def issue(self, *names: str, common_name: str | None = None, stem: str = "own") -> tuple[str, str]:
        """Certificate and key, renamed over what was there."""
        issued = self.ca.issue_cert(*names, common_name=common_name)
        paths = tuple(str(self.folder / f"{stem}-{kind}.pem") for kind in ("cert", "key"))
        for path, blob in zip(paths, (issued.cert_chain_pems[0], issued.private_key_pem), strict=True):
            blob.write_to_path(path + ".new")
            os.replace(path + ".new", path)
        return paths[0], paths[1]

    def spoil(self, path: str) -> None:
        Path(path).write_text("broken")


@pytest.fixture
def forge(tmp_path):
    return Forge(tmp_path)


class Front:
    """TLS in front of a plain member: what came of each handshake, and the bytes of the good ones passed on."""

    def __init__(self, target: str, context: ssl.SSLContext) -> None:
        host, _, port = target.rpartition(":")
        self._target = (host, int(port))
        self.context = context
        self.shown: list[str] = []
        """The common names that clients have shown; "" for none."""
        self.protocols: list[str | None] = []
        self.endpoint = ""
        self._ready = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), daemon=True)

    def __enter__(self) -> "Front":
        self._thread.start()
        assert self._ready.wait(10)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(10)
        assert not self._thread.is_alive()

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(lambda *_: None)  # what clients do to it is not its matter
        self._stop = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0, ssl=self.context)
        self.endpoint = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        self._ready.set()
        await self._stop.wait()
        server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        certificate = writer.get_extra_info("peercert") or {}
        names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
        self.shown.append(names[0] if names else "")
        self.protocols.append(writer.get_extra_info("ssl_object").selected_alpn_protocol())
        try:
            inner_reader, inner_writer = await asyncio.open_connection(*self._target)
            await asyncio.gather(pass_on(reader, inner_writer), pass_on(inner_reader, writer))
        except OSError:
            pass
        finally:
            writer.transport.abort()
            self._tasks.discard(task)


async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(65536):
            writer.write(data)
    except OSError:
        pass
    finally:
        writer.transport.abort()


def server_context(forge: Forge, *names: str, asks: bool = False) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*forge.issue(*names, stem="server"))
    context.set_alpn_protocols(["raftkv", "h2"])
    if asks:
        context.load_verify_locations(forge.ca_file)
        context.verify_mode = ssl.CERT_REQUIRED
    return context


@pytest.fixture
def lone(closed_address):
    with FakeCluster(1) as running:
        running.members[0].advertised = closed_address  # its own port has no TLS, so no probe may go there
        yield running


@pytest.fixture
def serve(forge, lone):
    """Puts TLS in front of the one member, with a certificate for this name."""
    with contextlib.ExitStack() as stack:
        yield lambda name="127.0.0.1", asks=False: stack.enter_context(
            Front(lone.endpoints, server_context(forge, name, asks=asks))
        )
