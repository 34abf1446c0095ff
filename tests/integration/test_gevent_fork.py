"""Under gevent, the client's threads are greenlets, which continue in a forked child."""

import subprocess
import sys

import pytest

from tests.contract.support import raftkv_environment

pytestmark = pytest.mark.integration

PROGRAM = """
from gevent import monkey
monkey.patch_all()
import os, threading
from raftkv.client.process.fork import new_thread

forked, finished = threading.Event(), threading.Event()
new_thread("probe", lambda: (forked.wait(), finished.set()), is_brief=True).start()
child = os.fork()
forked.set()
finished.wait()
if child:
    os.waitpid(child, 0)
"""


def test_a_thread_exits_silently_in_a_forked_child():
    command = [sys.executable, "-c", PROGRAM]
    ran = subprocess.run(command, env=raftkv_environment(), capture_output=True, text=True, timeout=90, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")
