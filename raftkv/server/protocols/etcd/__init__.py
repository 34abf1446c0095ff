"""The etcd v3 API of a member, shared by gRPC and the JSON gateway.

The protocol handler finds a path in PROCEDURES (services.py). A Method
(raftkv/server/protocols/etcd/translate/methods.py) is one command and goes to the CommandBatcher, which submits the
commands from one read of the socket in batches. Anything else is a Procedure: the protocol handler opens it and passes
messages in both directions.
"""
