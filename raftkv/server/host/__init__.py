"""The machine that a member runs on, and its limits."""
