"""Rendezvous of training runs: the store, rounds, the list of runs, and torchft's quorum."""
