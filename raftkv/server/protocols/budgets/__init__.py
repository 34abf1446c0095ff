"""Limits on the memory and the event loop time that all connections of a member share."""
