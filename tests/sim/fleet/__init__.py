"""The simulator of job placement: weeks of `raftkv job work` on a mixed fleet, all drawn from one seed.

The placers, the machines, the reports of attempts, the pool and the leader's upkeep are those of production, on the
cluster in memory, with users on. Only the jobs' processes and the hardware are simulated (world.py). week.py draws the
fleet, the jobs and the faults, promises.py checks them, and clock.py skips the time in which nothing happens.
`python -m tests.sim.fleet --help` says how to run it.
"""
