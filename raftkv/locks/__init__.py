"""Locks, and the merges that are published under them. Start with lock.py.

    lock.py         `kv.lock`: a fair lock with a fencing token
    publishing.py   `Lock.publish`: a merge writes a new path, and one guarded transaction moves a pointer to it
    semaphore.py    `kv.semaphore`: a capacity that several holders share
    election.py     `kv.election`: a lock whose holder all clients can observe

Barriers and groups hold a key on a lease in the same way, so that part is in raftkv/client/recipes/base/holding.py.
"""

from raftkv.former_modules import mark_as_moved

mark_as_moved(__name__)
