"""The native engine for asyncio, and what all engines for asyncio share."""
