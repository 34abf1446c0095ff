"""What the machines of `raftkv job work` store, and the rules by which jobs are placed on them.

Every client can read these records, to list the machines or to explain a wait. fleet/ has the code that runs on the
machines. Start with records.py, and then read plan.py.
"""
