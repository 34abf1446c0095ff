"""The background work of a queue: lost workers, due times, cron and sweeps. Start with settling.py."""
