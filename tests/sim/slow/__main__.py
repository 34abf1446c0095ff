"""Runs the real clients beside seeded slow members."""

import sys

from tests.sim.networks.command import main
from tests.sim.slow.scenario import Scenario

if __name__ == "__main__":
    sys.exit(main(__package__, Scenario))
