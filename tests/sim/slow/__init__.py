"""Clusters with the default settings in which a CPU, a disk or a link is slow: `python -m tests.sim.slow`."""
