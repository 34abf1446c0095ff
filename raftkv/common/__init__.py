"""Units, limits and text, for both the client and the server."""
