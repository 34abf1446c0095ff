"""The actions of `raftkv job`, which commands/job.py lists. Start with submit.py.

The library behind them is raftkv/jobs/. Three actions run the commands of jobs:

    claim.py    `job claim` runs one job in the user's shell or batch script
    work/       `job work` is a worker that runs job after job on its machine
    dispatch/   `job dispatch` has Slurm or Kubernetes run each job

scripts/ reads shell lines and `#SBATCH` lines for all of them, and for `submit`.
"""
