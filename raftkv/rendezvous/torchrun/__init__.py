"""The rendezvous of torchrun's agents, without torch: who takes part in which round of a run.

Each agent writes only the key of its own node, on a lease whose renewals are its heartbeats (agent.py, presence.py).
One of them is the coordinator: it watches the keys of all nodes, and writes the record of the run (coordinator.py,
rules.py). The others watch only that record. So a run in which nothing happens writes nothing, whatever its size.

Start with `join` in agent.py.
"""
