"""Runs the real clients on seeded networks."""

import sys

from tests.sim.networks.command import main
from tests.sim.networks.scenario import Scenario

if __name__ == "__main__":
    sys.exit(main(__package__, Scenario))
