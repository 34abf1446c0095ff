"""The data directory of a member: log, store, snapshots, backups, and the threads that write them."""
