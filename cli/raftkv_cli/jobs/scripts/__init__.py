"""Reads the payloads and templates that are scripts, for `submit` and for the runners. Nothing here runs them."""
