"""All generated code of the blocking client, and nothing else: `make blocking-client` writes it."""
