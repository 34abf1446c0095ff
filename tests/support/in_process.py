"""The command line without a new interpreter, which costs 0.3 s of CPU time: for tests that run it dozens of times."""

import io
import os
import sys
from subprocess import CompletedProcess
from unittest import mock

from raftkv_cli.main import main
from raftkv_jepsen.machines.process import run_raftkv


def run_in_process(*words, environment, standard_input=b""):
    """What run_raftkv returns.

    On the main thread only, and not for a command after `--`, whose output would be the test's own.
    """
    streams = [io.TextIOWrapper(io.BytesIO(data), write_through=True) for data in (standard_input, b"", b"")]
    given, said, errors = streams
    with mock.patch.dict(os.environ, environment), mock.patch.multiple(sys, stdin=given, stdout=said, stderr=errors):
        try:
            code = main(words)
        except SystemExit as end:  # of a verb that parses its own words
            code = end.code
    return CompletedProcess(words, code, said.buffer.getvalue(), errors.buffer.getvalue())


def raftkv_(cluster, *words, stdin=b""):
    """Exit code, output and errors. Runs a command after `--` in a process of its own."""
    run = run_raftkv if "--" in words else run_in_process
    ran = run(*words, environment={"RAFTKV_ENDPOINTS": cluster.endpoints}, standard_input=stdin)
    return ran.returncode, ran.stdout.decode(), ran.stderr.decode()
