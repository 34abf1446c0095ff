"""Runs the real clients in seeded overloads, and in mixtures of loads that fit."""

import sys

from tests.sim.networks.command import main
from tests.sim.overload.mixtures import Mixture
from tests.sim.overload.scenario import Scenario

FLOOD_EVERY = 4
"""It shares no factor with the number of cases of Scenario, so that every case is run."""

if __name__ == "__main__":
    sys.exit(main(__package__, lambda seed, tell: (Mixture if seed % FLOOD_EVERY else Scenario)(seed, tell)))
