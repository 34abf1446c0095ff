"""The consensus core, without I/O: one file per chapter of the Raft dissertation. Start with node.py and effects.py."""
