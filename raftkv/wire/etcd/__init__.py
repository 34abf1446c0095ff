"""etcd's messages: .proto files, written from the field tables of etcd's public API, and the modules generated from
them.

`make etcd-stubs` generates the modules; a test in tests/tidy compares them. Needs protobuf (in `raftkv[server]` and
`raftkv[etcd]`), so other packages import this one only when they need it. Both the server and the etcd client use it.
"""
