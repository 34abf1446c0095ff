"""The faults of the run against containers."""

FAULTS = ("kill-leader", "pause", "restart", "partition-leader", "partition-answers", "clock-jump", "crash-point")
