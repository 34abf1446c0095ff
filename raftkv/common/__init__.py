"""Units, limits, text and processes, for the client, the server and the command line."""
