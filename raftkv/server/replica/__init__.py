"""The logic of one member, without I/O.

replica.py decides in which order to save, send, apply and answer. service.py batches and routes client requests.
"""
