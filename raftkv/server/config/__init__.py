"""The settings of a member: flags, environment, file and certificates."""
