"""The job queue. Start with jobs.py, the interface; model.py describes the keys of a queue."""
