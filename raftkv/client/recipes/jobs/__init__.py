"""The job queue. Start with jobs.py, the interface; keys.py describes the keys of a queue."""
