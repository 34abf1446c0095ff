"""The client's decisions without I/O: requests, retries, sessions and the native protocol.

The engines carry them out.
"""
