"""`raftkv job work`: a long-running worker that runs the commands of jobs. See worker.py and docs/workers.md."""
