"""The code that runs on the machines of `raftkv job work`. Start with machine.py.

It builds on the rest of jobs/, which does not import it. placement/ has the keys of the machines, and the rules for
placing jobs.

One machine of each queue is elected as its placer. The placer keeps a copy of the queue (mirror.py), chooses a machine
for each job, and writes that choice as an offer (placer.py). When a job has room, it asks the pool (grants.py). A
machine accepts an offer when it has room and a grant (machine.py), by claiming the job (starting.py). It also
sends the output of its jobs to readers on other machines (log_transfer.py).

Offers are only advice. Each machine counts its own devices, and each start is conditional on the job's document. So a
placer that is late or wrong can delay a job, but cannot start it twice or assign a device twice.
"""
