"""The descriptor pool of etcd's protobuf messages, separate from protobuf's default pool.

The clients of etcd on PyPI register the same names (`etcdserverpb.PutRequest`) in the default pool, and a second
registration there fails at import. With a pool of its own, raftkv and such a client can live in one process.
"""

from typing import Any

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import FileDescriptor
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper

POOL = descriptor_pool.DescriptorPool()


def add(serialized: bytes) -> FileDescriptor:
    """Register one serialized file descriptor. The files that it imports must be registered already."""
    POOL.AddSerializedFile(serialized)
    name = serialized[2 : 2 + serialized[1]].decode()  # A descriptor begins with its name, which has under 128 bytes.
    return POOL.FindFileByName(name)


def message(full_name: str) -> Any:
    """The Python class of the protobuf message type `full_name`."""
    return message_factory.GetMessageClass(POOL.FindMessageTypeByName(full_name))


def enum(full_name: str) -> Any:
    """The Python object for the top-level protobuf enum `full_name`."""
    return EnumTypeWrapper(POOL.FindEnumTypeByName(full_name))
