"""How a queue is stored: its keys and indexes, and the transactions that change them.

Start with keys.py and table.py.
"""
