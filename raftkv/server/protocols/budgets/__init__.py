"""The memory and the time that all connections of a member share."""
