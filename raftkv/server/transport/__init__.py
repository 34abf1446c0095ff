"""Connections between members: peer frames, handshakes, one outgoing link per peer, the listener, TLS."""
