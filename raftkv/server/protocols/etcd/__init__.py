"""The etcd v3 API of a member, shared by gRPC and the JSON gateway.

PROCEDURES (services.py) maps the path of each RPC to a Method or a Procedure. A Method
(raftkv/server/protocols/etcd/translate/methods.py) translates to one raftkv command, which the CommandBatcher submits
together with the others from the same socket read. A Procedure is any other RPC; each of its calls gets its own
handler.
"""
