"""The actions of `raftkv job`, which commands/job.py lists. The worker of `job work` is in jobs/work/."""
