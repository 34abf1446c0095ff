"""`raftkv job work`: a worker that stays and runs the commands of jobs. worker.py begins, docs/workers.md explains."""
