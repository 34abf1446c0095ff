"""A job as a value: its document, its states and its options. Nothing here sends a request. Start with job.py."""
