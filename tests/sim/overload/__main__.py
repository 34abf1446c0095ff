"""Runs the real clients in seeded overloads."""

import sys

from tests.sim.networks.command import main
from tests.sim.overload.scenario import Scenario

if __name__ == "__main__":
    sys.exit(main(__package__, Scenario))
