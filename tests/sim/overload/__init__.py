"""The real clients offer simulated members more than those can serve: `make sim-overload`."""
