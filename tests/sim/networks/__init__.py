"""Runs both real clients against the simulator's members, over simulated networks, in virtual time.

scenario.py and slowness.py have the promises, topology.py the addresses, streams.py TCP, and runtime.py the event loop
and the threads.
"""
