"""Questions about a queue: why a job waits, how far a sweep is, what has changed, and what was used.

Start with explain.py, which says why a job waits.
"""
