"""Runs commands while something is held, and stops all the processes that they start.

supervisor.py finds, signals and kills the processes of a command, for every verb. Its callers decide only when:
held_command.py, leftovers.py and watchdog.py for `lock`, `job claim` and the like, whose command is a job of the user's
shell, and jobs/work/supervisor.py for `job work`, whose commands run without a terminal. Both use deadlines.py.
"""
