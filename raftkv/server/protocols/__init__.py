"""What a member speaks on its client port: the native protocol, HTTP and etcd's API."""
