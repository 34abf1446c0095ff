"""The client's logic, without any I/O: requests, retries, sessions and the native protocol.

The engines do the I/O that this code decides on.
"""
