"""A certificate authority for tests."""

import os
from pathlib import Path

import trustme

from raftkv.server.transport.tls import TlsFiles


class Authority:
    """A CA that writes its certificates to files."""

    def __init__(self, directory: Path) -> None:
        self.ca = trustme.CA()
        self.ca_file = str(directory / "ca.pem")
        self.ca.cert_pem.write_to_path(self.ca_file)
        self._directory = directory

    def spoil(self, path: str) -> None:
        """Truncate the file, like an aborted copy."""
        Path(path).write_text("nothing")

    def files(self, *names: str, common_name: str | None = None, asks: bool = True, stem: str = "own") -> TlsFiles:
        """A certificate and its key, written over what was there under this stem."""
        issued = self.ca.issue_cert(*names, common_name=common_name)
        paths = [str(self._directory / f"{stem}-{kind}.pem") for kind in ("cert", "key")]
        for path, blob in zip(paths, (issued.cert_chain_pems[0], issued.private_key_pem), strict=True):
            blob.write_to_path(path + ".new")
            os.replace(path + ".new", path)
        return TlsFiles(paths[0], paths[1], self.ca_file, asks)
