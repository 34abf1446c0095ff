"""How a verb reaches the cluster: its settings and password, the client, and plain HTTP."""
