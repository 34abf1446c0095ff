"""What ties a client to its process: the clock, fork, exit, signals, pickling and the lookup of host names."""
