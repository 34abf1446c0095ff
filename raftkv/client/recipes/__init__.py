"""The small recipes: barriers, counters, groups, queues of items, pools and `follow`. Start with counter.py.

A recipe runs in the client, mostly on transactions, leases and waits. Jobs, rendezvous and locks are recipes too, with
packages of their own in raftkv/. base/ has what all recipes share, and the following applies to all of them.

Recipes also use private methods of the client. Pools and the rendezvous store send commands of their own through
`_read`, `_write` and `_wait`. All recipes that hold something read `_timeout_s`, call `_check_loop`, and manage their
kept leases with `_reuse`, `_end`, `_drop` and `_abandon`. The adapter of the blocking client uses `_commit`.

Each recipe is written once, as coroutines, and serves both the asyncio and the blocking client (base/adapter.py).
The manual describes the recipes for users. Each module's header explains how its recipe works.
"""
