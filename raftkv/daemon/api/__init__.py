"""The native protocol, and the budgets that all protocols of the client port share. The others are in daemon/http and daemon/etcd."""
