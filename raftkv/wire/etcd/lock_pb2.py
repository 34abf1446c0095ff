"""The messages of raftkv/wire/etcd/lock.proto, made by `make etcd-stubs`: do not edit."""

from raftkv.wire.etcd import rpc_pb2
from raftkv.wire.etcd import pool

_IMPORTS = [rpc_pb2.DESCRIPTOR]  # The pool needs these first, also with lazy imports.
DESCRIPTOR = pool.add(b'\n\x1braftkv/wire/etcd/lock.proto\x12\x08v3lockpb\x1a\x1araftkv/wire/etcd/rpc.proto"7\n\x0bLockRequest\x12\x12\n\x04name\x18\x01 \x01(\x0cR\x04name\x12\x14\n\x05lease\x18\x02 \x01(\x03R\x05lease"V\n\x0cLockResponse\x124\n\x06header\x18\x01 \x01(\x0b2\x1c.etcdserverpb.ResponseHeaderR\x06header\x12\x10\n\x03key\x18\x02 \x01(\x0cR\x03key"!\n\rUnlockRequest\x12\x10\n\x03key\x18\x01 \x01(\x0cR\x03key"F\n\x0eUnlockResponse\x124\n\x06header\x18\x01 \x01(\x0b2\x1c.etcdserverpb.ResponseHeaderR\x06header2z\n\x04Lock\x125\n\x04Lock\x12\x15.v3lockpb.LockRequest\x1a\x16.v3lockpb.LockResponse\x12;\n\x06Unlock\x12\x17.v3lockpb.UnlockRequest\x1a\x18.v3lockpb.UnlockResponseb\x06proto3')

LockRequest = pool.message("v3lockpb.LockRequest")
LockResponse = pool.message("v3lockpb.LockResponse")
UnlockRequest = pool.message("v3lockpb.UnlockRequest")
UnlockResponse = pool.message("v3lockpb.UnlockResponse")
