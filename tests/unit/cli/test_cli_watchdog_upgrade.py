"""A `raftkv lock` of version 0.8 starts its watchdog from the new files if it was waiting during an upgrade."""

import signal
import subprocess
import sys

import pytest

from raftkv_cli.supervision.watched import IMPORT_PATH, PROGRAM
from tests.support.systems import needs_linux

pytestmark = [needs_linux("/proc"), pytest.mark.slow]


@pytest.mark.parametrize(("last_message", "code"), [(b"", -signal.SIGTERM), (b"done\n", 0)], ids=["killed", "exits"])
def test_the_messages_of_version_0_8_are_understood(last_message, code):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as command:
        words = [sys.executable, "-I", "-S", "-c", PROGRAM, IMPORT_PATH, f"mark-{command.pid}", "30.0"]
        subprocess.run(words, input=b"group %d\n%b" % (command.pid, last_message), check=True, timeout=60)
    assert command.returncode == code
