"""The image under test, made as a site without a registry makes it: a base from debootstrap, wheels built outside.

The base gets a copy of the Python that the Dockerfile's own base has, because Debian's is an older one.
"""

import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.debian import SUITE, debian
from tests.support.replay import PROJECT

from .engine import Engine, EngineUnavailable, install, run

BASE_IMAGE = "RAFTKV_E2E_BASE_IMAGE"
LEFT_OUT = ("usr/share/doc", "usr/share/locale", "usr/share/man", "var/cache", "var/lib/apt/lists")
IMAGE = "raftkv-e2e:local"
BASE_TAG = f"raftkv-e2e-base:{SUITE}"
CONTEXT = (
    "Dockerfile",
    ".dockerignore",
    "docker-compose.yml",
    "pyproject.toml",
    "setup.py",
    "constraints.txt",
    "README.md",
    "raftkv",
    "cli",
    "deploy",
)
WHEELS = "dist/wheels"
(PYTHON_VERSION,) = re.findall(r"ARG BASE_IMAGE=python:([\d.]+)-", (PROJECT / "Dockerfile").read_text())
PYTHON = PROJECT / f".venv/python{PYTHON_VERSION}/bin/python"


def make_context(project: Path, directory: Path) -> None:
    """A build context in `directory`: the project's own files and, under dist/wheels, everything that pip will need."""
    if not PYTHON.exists():
        raise EngineUnavailable(f"the image's wheels need Python {PYTHON_VERSION}: make newest")
    for name in CONTEXT:
        source = project / name
        if source.is_dir():
            shutil.copytree(source, directory / name, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
        else:
            shutil.copy(source, directory / name)
    wheels = directory / WHEELS
    # Outside of the context, because a build leaves build/ and *.egg-info behind.
    source = directory.parent / f"{directory.name}-source"
    shutil.copytree(directory, source)
    pip = ["env", "RAFTKV_COMPILE=1", "RAFTKV_COMPILE_LEVEL=0", str(PYTHON), "-m", "pip"]
    run([*pip, "wheel", "-q", "--wheel-dir", str(wheels), f"{source}[server,table]"])
    shutil.rmtree(source)


def base_image(engine: Engine) -> str:
    """The name of an image with that Python: the one in RAFTKV_E2E_BASE_IMAGE, else a minimal Debian made here."""
    named = os.environ.get(BASE_IMAGE)
    if named:
        return named
    installation = PYTHON.resolve().parents[1]
    if installation.is_relative_to("/usr"):
        raise EngineUnavailable(f"the system's own Python cannot be copied into a base: name an image in {BASE_IMAGE}")
    install(("debootstrap",), ("debootstrap",))
    try:
        root = debian()
    except subprocess.CalledProcessError as error:
        raise EngineUnavailable(f"debootstrap failed: {error.stdout.strip()[-300:]}") from error
    excluded = [f"--exclude=./{path}/*" for path in LEFT_OUT]
    with tempfile.TemporaryDirectory() as links:
        Path(links, "usr/local/bin").mkdir(parents=True)
        Path(links, "usr/local/bin/python3").symlink_to(PYTHON.resolve())
        trees = ["-C", root, ".", "-C", "/", installation.relative_to("/"), "-C", links, "usr/local/bin/python3"]
        with subprocess.Popen(["tar", "--numeric-owner", *excluded, "-c", *trees], stdout=subprocess.PIPE) as tar:
            command = ["docker", "import", "-", BASE_TAG]
            subprocess.run(command, stdin=tar.stdout, env=engine.environment, capture_output=True, check=True)
    assert tar.returncode == 0, "tar read the whole base"
    return BASE_TAG


def remove_images(engine: Engine, *made_here: str) -> None:
    """Remove what a test made: the named images, and what the classic builder leaves of the build stage."""
    for image in made_here:
        if engine.docker("images", "-q", image):
            engine.docker("rmi", "--force", image)
    engine.docker("image", "prune", "--force", "--filter", "label=raftkv.stage=build")
