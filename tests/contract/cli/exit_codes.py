"""The exit codes of the command line."""

OK, FAILED, USAGE, NOT_FOUND, NOT_DONE = 0, 1, 2, 3, 4
