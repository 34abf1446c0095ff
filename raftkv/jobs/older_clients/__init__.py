"""What serves only clients of earlier releases, which keep working on the same queues.

Nothing here has an effect on a queue that only clients of this release have used, except on how documents are stored.
Start with documents.py, which has that exception.
"""
