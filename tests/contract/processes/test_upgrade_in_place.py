"""A `raftkv lock` of version 0.6 starts its watchdog from the new files if it was waiting during an upgrade."""

import signal
import subprocess
import sys

import pytest

from tests.contract.support import WATCHDOG_OF_0_6

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("last_message", "code"), [(b"", -signal.SIGTERM), (b".", 0)], ids=["killed", "exits"])
def test_the_command_is_stopped_only_if_its_holder_is_killed(last_message, code):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as command:
        words = [sys.executable, "-I", "-S", WATCHDOG_OF_0_6, f"mark-{command.pid}", "30.0"]
        subprocess.run(words, input=b"%d\n%b" % (command.pid, last_message), check=True, timeout=60)
    assert command.returncode == code
