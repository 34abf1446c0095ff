"""How a queue is stored: its keys and indexes, and the transactions that change them.

Start with keys.py, entries.py and table.py.
"""
