"""The command and environment of a node that runs the test build."""

from typing import Final

from raftkv_jepsen.machines.process import HARNESS_PATH, REPOSITORY, TEST_BUILD

PROGRAM: Final = TEST_BUILD
ENVIRONMENT: Final = {"PYTHONPATH": f"{REPOSITORY}:{REPOSITORY / 'cli'}:{HARNESS_PATH}"}
