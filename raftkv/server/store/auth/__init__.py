"""Users, roles and permissions as replicated state, and the permission check of every command."""
