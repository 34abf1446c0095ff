"""The parts of `raftkv cert`: the description of a cluster, its CAs, and the writing of their files."""
