"""The fault harness: real servers, real faults, and a verdict on what their clients saw
(docs/contributing/fault-testing.md).

Cluster, workload and nemesis produce a history; checkers and the report read it. Each part works without the others:
the simulator uses the same checkers.
"""
