"""The server: an asyncio process around one Replica. server.py builds it, loop.py drives it."""
