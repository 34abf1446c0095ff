"""The engines for an existing etcd cluster, used by `raftkv.connect("etcd://...")` and `raftkv.Client("etcd://...")`.

They translate the commands and answers of wire/commands.py to etcd's RPCs. The layers above are the same for all
engines: results, transactions, kept leases, recipes. Each command is translated by a *program*: a generator without
sockets or clocks that yields RPCs and receives their responses (calls.py, writes.py). retry.py runs the programs, and a
dispatcher sends their RPCs. docs/etcd-engine.md is the page for users.
"""
