"""Assembles the rig's images, without an engine or a registry.

RAFTKV has the user, variables and entry point of the Dockerfile with KUBECTL=1. TRAINER is a user's image with the same
files.
"""

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.debian import SUITE_PYTHON, debian
from tests.support.replay import PROJECT
from tests.support.wheel import build_wheel

RAFTKV = "localhost/raftkv:new"
RAFTKV_OF_MANIFESTS = "raftkv:local"  # the same image, by the name that deploy/kubernetes has
TRAINER = "localhost/trainer:new"
PYTHON = ".".join(map(str, SUITE_PYTHON))
USER_ID = 10001
PAUSE = """#include <signal.h>
#include <unistd.h>
int main() { signal(SIGTERM, _exit); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }
"""
PATH = "PATH=/opt/raftkv/bin:/usr/local/bin:/usr/bin:/bin"
MEMBER_VARIABLES = ["RAFTKV_DATA_DIR=/var/lib/raftkv", "RAFTKV_LISTEN=*:2379", "RAFTKV_LISTEN_PEER=*:2380"]
MEMBER = {
    "User": f"{USER_ID}:{USER_ID}",
    "Env": [PATH, "PYTHONUNBUFFERED=1", *MEMBER_VARIABLES],
    "WorkingDir": "/etc/raftkv",
    "Volumes": {"/var/lib/raftkv": {}},
    "Entrypoint": ["env", "--block-signal=TERM", "raftkv"],
    "Cmd": ["serve"],
}
LEFT_OUT = ("usr/share/doc", "usr/share/locale", "usr/share/man", "var/cache", "var/lib/apt/lists", "dev")


def _run(*words, **options):
    return subprocess.run(words, check=True, capture_output=True, timeout=600, **options).stdout


def _layer(root, folder):
    """Packs a tree into `folder`, and returns the name and the digest of that file."""
    name = f"{root.name}.tar"
    _run(
        "tar", "-C", root, "--numeric-owner", *(f"--exclude=./{path}/*" for path in LEFT_OUT), "-cf", folder / name, "."
    )
    with open(folder / name, "rb") as file:
        return name, "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()


def _installed(wanted, root):
    """Makes the tree of a virtual environment for the image's Python, which need not be that of the tests."""
    packages, programs = root / f"opt/raftkv/lib/python{PYTHON}/site-packages", root / "opt/raftkv/bin"
    options = (f"--target={packages}", f"--python-version={PYTHON}", "--only-binary=:all:")
    _run(sys.executable, "-m", "pip", "install", *options, f"--constraint={PROJECT / 'constraints.txt'}", wanted)
    programs.mkdir()
    (root / "opt/raftkv/pyvenv.cfg").write_text("home = /usr/bin\n")
    for name in ("python", "python3"):
        (programs / name).symlink_to("/usr/bin/python3")
    script = (packages / "bin/raftkv").read_text().partition("\n")[2]
    (programs / "raftkv").write_text(f"#!/opt/raftkv/bin/python3\n{script}")
    (programs / "raftkv").chmod(0o755)
    (root / "etc/raftkv").mkdir(parents=True)
    (root / "var/lib/raftkv").mkdir(0o700, parents=True)
    os.chown(root / "var/lib/raftkv", USER_ID, USER_ID)
    return root


def write_images(archive):
    """Writes all images into one archive for `ctr images import`. Raises CalledProcessError."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as temporary:
        work = Path(temporary)
        for name in ("out", "pause", "wheel"):
            (work / name).mkdir()
        out = work / "out"
        _run("gcc", "-static", "-xc", "-", "-o", work / "pause/pause", input=PAUSE.encode())
        base = _layer(debian(packages="python3,kubernetes-client", name="debian-pods"), out)
        new = _layer(_installed(f"{build_wheel(work / 'wheel')}[server,table]", work / "new"), out)
        images = {
            "localhost/pause:1": ({"Entrypoint": ["/pause"], "User": "65535"}, [_layer(work / "pause", out)]),
            RAFTKV: (MEMBER, [base, new]),
            RAFTKV_OF_MANIFESTS: (MEMBER, [base, new]),
            TRAINER: ({"Env": [PATH], "Cmd": ["bash"]}, [base, new]),
        }
        architecture = _run("dpkg", "--print-architecture", text=True).strip()
        manifest = []
        for number, (name, (config, layers)) in enumerate(images.items()):
            rootfs = {"type": "layers", "diff_ids": [digest for _, digest in layers]}
            document = {"architecture": architecture, "os": "linux", "config": config, "rootfs": rootfs}
            (out / f"{number}.json").write_text(json.dumps(document))
            manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": [file for file, _ in layers]})
        (out / "manifest.json").write_text(json.dumps(manifest))
        _run("tar", "-C", out, "-cf", archive, *os.listdir(out))
