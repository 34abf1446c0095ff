"""What runs on the machines of `raftkv job work`. placement/ has their keys, and the rules for the choice of a machine.

One machine of each queue is elected as its placer. It keeps a copy of the queue (mirror.py), asks the pool for grants
(grants.py), chooses a machine for each job, and writes that as an offer (placer.py). A machine takes an offer when it
has room (machine.py), by an ordinary claim of the job (starting.py).

Offers are only advice. Each machine alone counts its devices, and each start is conditional on the job's document, so a
placer that is late or wrong can delay a job, but cannot start it twice or give a device twice.
"""
