"""A member's in-process API, used by its protocols, the console and job maintenance. Start with local.py."""
