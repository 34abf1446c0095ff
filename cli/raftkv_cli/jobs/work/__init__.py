"""`raftkv job work`: a long-running worker that runs the commands of jobs. Start with worker.py.

docs/workers.md is the page for users, and raftkv/jobs/fleet/ decides which jobs a machine gets.
"""
