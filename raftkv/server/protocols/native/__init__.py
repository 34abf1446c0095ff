"""raftkv's own protocol (wire/protocol.py) on the client port."""
