"""The protocols of the client port: the native protocol, HTTP and etcd's API."""
