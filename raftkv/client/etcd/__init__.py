"""The engines for an existing etcd cluster: those of `raftkv.connect("etcd://...")` and `raftkv.Client("etcd://...")`.

They translate the commands and answers of wire/commands.py to calls of etcd. Everything above is the client's: results,
transactions, kept leases, recipes. The translation is written once, as generators without sockets or clocks (calls.py,
writes.py). retry.py runs them, and a dispatcher sends their calls. docs/etcd-engine.md is the page for users.
"""
