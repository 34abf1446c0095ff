"""With RAFTKV_COMPILE=1, mypyc compiles the modules that a put and a get pass through (docs/performance.md).

Compiled code checks the types of its arguments, calls its own classes and functions directly, and contains the values
of `Final` numbers. So tests pass real objects to these modules, and a limit that tests change is not `Final`. Their
classes have neither subclasses elsewhere nor weak references, and a name has one type: also the one after
`except ... as`. They neither await nor yield in an `except` or `finally` block: the thread would go on handling that
error in other tasks, and keep it for good as the context of all later ones.
"""

import os
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from glob import glob
from itertools import chain
from pathlib import Path
from typing import Any

from setuptools import setup
from setuptools.command.build_ext import build_ext

MODULES = {
    "wire": "commands intervals protocol validate",
    "wire/http2": "connection flood_guard frames grpc headers streams",
    "server/support": "histograms",
    "server/raft": "*",
    "server/wal": "disk frame wal",
    "server/transport": "frames listener peers socket_write",
    "server/store": "answer_size apply commit sessions state stats store",
    "server/store/mvcc": (
        "creation_order event_pages gaps key_counts mvcc operations overlay records transactions version_index"
    ),
    "server/store/keyspace": "lmdb_pages",
    "server/store/pools": "requests",
    "server/store/watch": "delivery watch_index",
    "server/replica": (
        "admission announcer answer_weights digests forwarding groups large_rewrites lease_queues lessor "
        "pending_changes reads repeated_scans replica service watch_service write_pace write_queue"
    ),
    "server/storage": "journal storage",
    "server/member": "loop",
    "server/protocols/native": "connection",
    "server/protocols/etcd": "command_batcher handlers",
    "server/protocols/etcd/grpc": "connection",
    "server/protocols/etcd/translate": "encoding requests responses",
}


class BuildOnAllCores(build_ext):
    """Compiles several files at the same time, which setuptools does only for several extensions."""

    def build_extensions(self) -> None:
        compile_in_turn = self.compiler.compile
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()

        def compile_all(sources: list[str], **options: Any) -> list[str]:
            with ThreadPoolExecutor(cores) as pool:
                return [*chain.from_iterable(pool.map(lambda one: compile_in_turn([one], **options), sources))]

        self.compiler.compile = compile_all
        super().build_extensions()


def extensions() -> list[Any]:
    from mypyc.build import mypycify

    # A module that is not compiled any more would get into the wheel from there.
    shutil.rmtree("build", ignore_errors=True)
    patterns = [f"raftkv/{folder}/{name}.py" for folder, names in MODULES.items() for name in names.split()]
    paths = [path for pattern in patterns for path in glob(pattern) or [pattern]]
    # Without the settings in pyproject.toml: those are for `make lint`, where all that is imported is installed.
    options = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent"]
    level = os.environ.get("RAFTKV_COMPILE_LEVEL", "3")  # of the C compiler
    return mypycify([*options, *paths], opt_level=level, debug_level="0", multi_file=True, group_name="raftkv")


def requirements() -> list[str]:
    """mypy in the version that the tests run with; mypyc is a part of it."""
    return [line.strip() for line in Path("constraints.txt").open() if line.startswith("mypy==")]


COMPILED = os.environ.get("RAFTKV_COMPILE") == "1"
setup(
    cmdclass={"build_ext": BuildOnAllCores},
    setup_requires=requirements() if COMPILED else [],
    # pip runs this file first to learn about setup_requires, without mypyc.
    ext_modules=extensions() if COMPILED and "bdist_wheel" in sys.argv else [],
)
