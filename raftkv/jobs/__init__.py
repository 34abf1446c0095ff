"""The job queue. Start with jobs.py, the interface. docs/contributing/architecture.md follows one job through these
folders.

    tooling.py      what the command line needs beyond the interface
    jobs.py         the interface
    submitting.py   writes new jobs
    queries/        why a job waits, summaries, watches, gauges and usage
    worker/         registers a worker, claims jobs, runs their handlers, and reports
    upkeep/         lost workers, due times, cron and sweeps
    placement/      the keys of machines, and the rules that place jobs on them
    storage/        the keys and indexes of a queue, and the transaction behind each change
    model/          a job as a value, with its state changes and options

Each imports only what stands below it. older_clients/ has what serves only clients of earlier releases.
The machines of `raftkv job work` use this package from outside: see raftkv/fleet/.
"""

from raftkv.jobs.older_clients.pickles import register_former_modules

register_former_modules()
