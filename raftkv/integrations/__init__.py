"""Adapters that let programs written for other libraries use raftkv (docs/integrations.md).

Each has an extra of its own.
"""
