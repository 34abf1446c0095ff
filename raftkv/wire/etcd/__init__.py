"""etcd's protobuf messages: .proto files written from the field tables of its public API, and the generated modules.

`make etcd-stubs` generates the modules; a test in tests/tidy compares them. This package needs protobuf (in
`raftkv[server]` and `raftkv[etcd]`), so others import it only on demand. Both the server and the etcd client use it.
"""
