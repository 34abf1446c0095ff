"""etcd's protobuf messages: .proto files written from the field tables of its public API, and the generated modules.

`make etcd-stubs` generates the modules, and a test in tests/tidy checks that they are current. Both the server and the
etcd client use this package. It needs protobuf (in `raftkv[server]` and `raftkv[etcd]`), so it is imported on demand.
"""
