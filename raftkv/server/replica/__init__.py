"""One member without I/O: replica.py orders save, send, apply and answer; service.py batches and routes requests."""
