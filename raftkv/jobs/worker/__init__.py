"""What a worker does: it registers, claims jobs, runs their handlers and reports. Start with job_worker.py."""
