"""The interface of a member for its protocols, the console and the upkeep of jobs. Start with LocalApi in local.py."""
