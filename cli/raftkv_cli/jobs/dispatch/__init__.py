"""`raftkv job dispatch` gives each queued job a *launch*: a batch job in Slurm, or a pod in Kubernetes.

The dispatcher is rule.py and loop.py, with the executors slurm.py and kubernetes.py. launched.py runs inside a launch.
"""
