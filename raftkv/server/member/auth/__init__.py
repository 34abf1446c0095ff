"""Authentication: passwords, tokens and client certificates."""
