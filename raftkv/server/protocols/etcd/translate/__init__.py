"""Translates etcd's requests into commands of raftkv, and answers back: pure functions, shared by gRPC and the JSON
gateway.

methods.py lists the methods with their paths and translations; wire/etcd/statuses.py has a gRPC status for every error.
Validation happens in wire/validate.py and when a command is applied, not here. Nothing here has I/O, state or a clock.
The package needs protobuf (the extra `raftkv[server]`), so only code that serves etcd's API may import it.
"""
