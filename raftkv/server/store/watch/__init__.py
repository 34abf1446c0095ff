"""Watches and waits: which events a client gets, and when."""
