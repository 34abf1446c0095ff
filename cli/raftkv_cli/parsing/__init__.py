"""Reads what the user types: the words of the command line, transactions and times. It also makes the help."""
